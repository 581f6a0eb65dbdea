package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/events"
	"github.com/moby/moby/api/types/mount"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
	"github.com/shoal-engine/shoal/node/disk"
	"github.com/shoal-engine/shoal/node/hostfiles"
	"github.com/shoal-engine/shoal/node/rootfs"
)

// A container moves like this: its node copies its files to another one while it runs. Then it notes
// in the record that the container may leave, ends it, and copies the rest. The other node notes what
// may arrive, in arrivalFile. From then on neither starts it until the cluster has said whose it is,
// even if the agents are restarted meanwhile.

// arrivalFile describes in a container's directory one that may become this node's.
const arrivalFile = "arriving.json"

// leaving is in the record of a container that may have become another node's.
type leaving struct {
	Turn uint64 // how often it had moved before
	Runs bool   // wherever it is, it is to run
}

// movedContainer is a container on its way between nodes.
type movedContainer struct {
	Record  record
	Volumes []MovedVolume
}

// Move is a container of which only the cluster knows whose it is.
type Move struct {
	Container string
	Turn      uint64 // how often it had moved before
}

// ContainerDeparture is a container that another node is about to have.
type ContainerDeparture struct {
	n       *Node
	c       *ctr
	volumes []MovedVolume
	trees   []*rootfs.Copier // the writable layer, the log, and the volumes
}

// DepartContainer begins to move a container. It goes on until Stop.
func (n *Node) DepartContainer(ctx context.Context, id string) (*ContainerDeparture, error) {
	c, err := n.find(ctx, id)
	if err != nil {
		return nil, err
	}
	r := c.get()
	if err := n.mayMove(r); err != nil {
		return nil, api.Conflict("container %s can't be moved: %w", r.Name, err)
	}
	layer, err := n.layerOf(ctx, c)
	if err != nil {
		return nil, err
	}
	logs := rootfs.NewCopier(c.dir)
	logs.Only = func(name string) bool { return strings.HasPrefix(name, c.id+"-json.log") || name == forwardedFile }
	d := &ContainerDeparture{n: n, c: c, trees: []*rootfs.Copier{rootfs.NewCopier(layer), logs}}
	for _, name := range r.volumes() {
		v, err := n.describeVolume(name)
		if err != nil {
			return nil, err
		}
		d.volumes = append(d.volumes, v)
		if len(v.Options) == 0 {
			d.trees = append(d.trees, rootfs.NewCopier(n.volumes.data(name)))
		}
	}
	return d, nil
}

// volumes are the names of a container's volumes that are on its host.
func (r record) volumes() (names []string) {
	for _, m := range r.Mounts {
		if m.Type == mount.TypeVolume && !m.plugged() && !slices.Contains(names, m.Name) {
			names = append(names, m.Name)
		}
	}
	return names
}

// mayMove says what ties a container to this host.
func (n *Node) mayMove(r record) error {
	h := r.HostConfig
	switch {
	case r.State.Status == container.StateRemoving || r.State.Status == container.StateDead:
		return errors.New("it is being removed")
	case r.Leaving != nil:
		return errors.New("it is being moved already")
	case h.AutoRemove:
		return errors.New("it removes itself when it ends (--rm)")
	case h.NetworkMode.IsContainer() || h.IpcMode.IsContainer() || h.PidMode.IsContainer() || len(h.Links) > 0:
		return errors.New("it shares something with another container of its host, or is linked to one")
	}
	if _, lacks := n.images.Driver(); lacks != nil {
		return fmt.Errorf("its host has no overlayfs: %w", lacks)
	}
	for _, m := range r.Mounts {
		if i, err := n.volumes.load(m.Name); m.plugged() && (err != nil || !i.Global) {
			return fmt.Errorf("plugin %s has volume %s on this host only", m.Driver, m.Name)
		}
		if !m.carried() && !n.isSocket(m) {
			return fmt.Errorf("it mounts %s of its host; use a volume", m.Source)
		}
	}
	for _, c := range n.index.all() {
		o := c.get()
		if h := o.HostConfig; c.id != r.ID && slices.Contains([]string{h.NetworkMode.ConnectedContainer(), h.IpcMode.Container(), h.PidMode.Container()}, r.ID) {
			return fmt.Errorf("%s shares its network, processes or memory: remove that first, and create it again when this one has moved", o.Name)
		}
		for _, name := range o.volumes() {
			if c.id != r.ID && slices.Contains(r.volumes(), name) {
				return fmt.Errorf("%s has volume %s, too: remove that container first, and create it again when this one has moved", o.Name, name)
			}
		}
	}
	return nil
}

// carried says whether a mount can be had on another host.
func (p mountPoint) carried() bool {
	if p.Type != mount.TypeBind || p.Of != "" {
		return true
	}
	_, err := hostfiles.Pack(p.Source)
	return !p.RW && err == nil
}

// layerOf is the directory with what a container wrote.
func (n *Node) layerOf(ctx context.Context, c *ctr) (string, error) {
	c.addViews(1)
	defer n.viewClosed(c)
	root, err := n.images.Mount(ctx, c.id)
	if err == nil && root.Upper == "" {
		err = errors.New("this host can't tell it from its image")
	}
	if err != nil {
		return "", fmt.Errorf("find what container %s wrote: %w", c.id, err)
	}
	return root.Upper, nil
}

// Describe says what the other node has to know, and about how many bytes there are.
func (d *ContainerDeparture) Describe(ctx context.Context) (description []byte, size int64, err error) {
	r := d.c.get()
	for i, m := range r.Mounts {
		if m.Type == mount.TypeBind && m.Of == "" && !d.n.isSocket(m) {
			r.Mounts[i] = m.of(d.n.cfg.ID)
		}
	}
	if size, err = d.n.images.Usage(ctx, r.ID); err != nil {
		return nil, 0, err
	}
	for i := range d.volumes {
		v := &d.volumes[i]
		if err := d.n.measureVolume(ctx, v); err != nil {
			return nil, 0, err
		}
		size += v.Size
	}
	description, err = json.Marshal(movedContainer{r, d.volumes})
	return description, size, err
}

// Copy writes the container's files; after the first time, what has changed since.
func (d *ContainerDeparture) Copy(to io.Writer) error {
	for _, t := range d.trees {
		if err := t.Copy(to); err != nil {
			return err
		}
	}
	return nil
}

// Stop ends the container until SettleContainer, and describes it once more. Turn is how often it has moved.
func (d *ContainerDeparture) Stop(ctx context.Context, turn uint64) ([]byte, error) {
	if err := d.leave(ctx, turn); err != nil {
		return nil, err
	}
	if r := d.c.get(); r.State.active() {
		if err := d.n.stop(d.c, api.StopOptions{}, restarts); err != nil {
			return nil, err
		}
		d.n.emit(r, events.ActionStop, nil)
	}
	description, _, err := d.Describe(ctx)
	return description, err
}

// leave notes that the container may be another node's, and keeps others from its volumes.
func (d *ContainerDeparture) leave(ctx context.Context, turn uint64) error {
	if err := d.c.op.acquire(ctx); err != nil {
		return err
	}
	defer d.c.op.release()
	r := d.c.get()
	err := d.n.mayMove(r)
	if err == nil && d.c.isBarred() {
		err = errors.New("it is being removed")
	}
	if err != nil {
		return api.Conflict("container %s can't be moved: %w", r.Name, err)
	}
	if err := d.n.volumes.expect(r.volumes()...); err != nil {
		return err
	}
	err = d.c.update(func(r *record) error {
		r.Leaving = &leaving{Turn: turn, Runs: r.State.active()}
		return nil
	})
	if err != nil {
		d.n.volumes.stay(r.volumes()...)
	}
	return err
}

// ContainerArrival is a container that is about to become this node's.
type ContainerArrival struct {
	n       *Node
	id, dir string
	trees   []string // where its files go, in the order of those of a ContainerDeparture
	volumes []string
	kept    bool
}

// ReceiveContainer begins to take a container of another node, whose image is here.
func (n *Node) ReceiveContainer(ctx context.Context, description []byte) (*ContainerArrival, error) {
	if err := n.up(ctx); err != nil {
		return nil, err
	}
	m, err := decodeMoved(description)
	if err != nil {
		return nil, err
	}
	if _, lacks := n.images.Driver(); lacks != nil {
		return nil, api.Conflict("that host has no overlayfs: %w", lacks)
	}
	a := &ContainerArrival{n: n, id: m.Record.ID, dir: n.containerDir(m.Record.ID), volumes: m.Record.volumes()}
	for _, name := range a.volumes {
		if _, err := n.volumes.get(name); err == nil {
			return nil, api.Conflict("that host has a volume %s of its own: remove it on its own socket first", name)
		}
	}
	if err := os.Mkdir(a.dir, 0o710); errors.Is(err, fs.ErrExist) {
		return nil, api.Conflict("that host has a container %s already, or is about to", a.id)
	} else if err != nil {
		return nil, err
	}
	if err := n.volumes.expect(a.volumes...); err != nil {
		return nil, errors.Join(err, os.Remove(a.dir))
	}
	if err := a.prepare(ctx, m); err != nil {
		a.Close()
		return nil, err
	}
	return a, nil
}

func decodeMoved(b []byte) (m movedContainer, err error) {
	if err = json.Unmarshal(b, &m); err != nil {
		return m, api.InvalidArgument("read the description of a container: %w", err)
	}
	r := m.Record
	if !validID(r.ID) || r.Name == "" || r.Config == nil || r.HostConfig == nil || transitions[r.State.Status] == nil {
		return m, api.InvalidArgument("the description of a container lacks something")
	}
	for _, name := range r.volumes() {
		if err := listing.CheckVolumeName(name); err != nil {
			return m, err
		}
	}
	return m, nil
}

// prepare makes the directories that the files go to.
func (a *ContainerArrival) prepare(ctx context.Context, m movedContainer) error {
	if err := a.n.images.Prepare(ctx, a.id, m.Record.Image); err != nil {
		return fmt.Errorf("prepare the container's file system: %w", err)
	}
	root, err := a.n.images.Mount(ctx, a.id)
	if err == nil {
		err = a.n.images.Unmount(ctx, a.id)
	}
	if err != nil {
		return err
	}
	a.trees = []string{root.Upper, a.dir}
	for i, v := range m.Volumes {
		data := filepath.Join(stagedVolume(a.dir, i), volumeData)
		if err := os.MkdirAll(data, 0o700); err != nil {
			return err
		}
		if len(v.Options) == 0 {
			a.trees = append(a.trees, data)
		}
	}
	return nil
}

// stagedVolume is where a volume is until its container has arrived.
func stagedVolume(dir string, i int) string {
	return filepath.Join(dir, "volumes", strconv.Itoa(i))
}

// Unpack takes what Copy wrote.
func (a *ContainerArrival) Unpack(from io.Reader) error {
	for _, dir := range a.trees {
		if err := unpackTree(dir, from); err != nil {
			return err
		}
	}
	return nil
}

// Keep notes what Stop described. From then on, SettleContainer decides.
func (a *ContainerArrival) Keep(description []byte) error {
	m, err := decodeMoved(description)
	if err != nil {
		return err
	}
	if m.Record.ID != a.id || m.Record.Leaving == nil || !slices.Equal(m.Record.volumes(), a.volumes) {
		return api.InvalidArgument("that isn't the container that was to come")
	}
	for i, v := range m.Volumes {
		if err := describeStaged(stagedVolume(a.dir, i), v); err != nil {
			return err
		}
	}
	if err := disk.SyncAll(a.dir); err != nil { // before there is a word of it
		return err
	}
	if err := replaceFile(filepath.Join(a.dir, arrivalFile), description); err != nil {
		return err
	}
	a.kept = true
	return disk.SyncAll(a.dir)
}

// Close gives up a container that wasn't kept.
func (a *ContainerArrival) Close() {
	if !a.kept {
		a.n.discard(record{ID: a.id})
		a.n.volumes.stay(a.volumes...)
	}
}

// arriving reads what may arrive in a container's directory; fs.ErrNotExist if nothing does.
func arriving(dir string) (movedContainer, error) {
	b, err := os.ReadFile(filepath.Join(dir, arrivalFile))
	if err != nil {
		return movedContainer{}, err
	}
	return decodeMoved(b)
}

// Unsettled are the containers that may have become another node's, or this one's.
func (n *Node) Unsettled(ctx context.Context) ([]Move, error) {
	if err := n.up(ctx); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(filepath.Join(n.cfg.Root, "containers"))
	if err != nil {
		return nil, err
	}
	var all []Move
	for _, e := range entries {
		if m, err := arriving(n.containerDir(e.Name())); err == nil && m.Record.Leaving != nil {
			all = append(all, Move{m.Record.ID, m.Record.Leaving.Turn})
		}
	}
	for _, c := range n.index.all() {
		if l := c.get().Leaving; l != nil {
			all = append(all, Move{c.id, l.Turn})
		}
	}
	return all, nil
}

// SettleContainer does what the cluster has decided about a container that was moved: it is this
// node's, or is removed here. An error says why it doesn't run again.
func (n *Node) SettleContainer(ctx context.Context, id string, mine bool) error {
	if !n.index.has(id) {
		return n.settleArrival(ctx, id, mine)
	}
	c, err := n.find(ctx, id)
	if err != nil {
		return err
	}
	// An agent that died may have sent the stop signal. The container would end later, and stay down.
	if r := c.get(); r.Leaving != nil && r.State.active() {
		if err := n.stop(c, api.StopOptions{}, restarts); err != nil {
			return err
		}
	}
	if err := c.op.acquire(ctx); err != nil {
		return err
	}
	defer c.op.release()
	r := c.get()
	switch {
	case r.Leaving == nil: // it was settled by an agent that died then
		return forgetArrival(c.dir)
	case !mine:
		return n.remove(c, true)
	}
	n.volumes.stay(r.volumes()...)
	if err := c.update(func(r *record) error { r.Leaving = nil; return nil }); err != nil {
		return err
	}
	if r.Leaving.Runs && !r.State.active() {
		return n.start(c, false)
	}
	return nil
}

func (n *Node) settleArrival(ctx context.Context, id string, mine bool) error {
	dir := n.containerDir(id)
	m, err := arriving(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return listing.NoSuchContainer(id)
	}
	if err != nil {
		return err
	}
	if !mine {
		n.discard(record{ID: id})
		n.volumes.stay(m.Record.volumes()...)
		return nil
	}
	c, err := n.admit(dir, m)
	n.volumes.stay(m.Record.volumes()...)
	if err != nil {
		return fmt.Errorf("take container %s over: %w", id, err)
	}
	if !m.Record.Leaving.Runs {
		return nil
	}
	if err := c.op.acquire(ctx); err != nil {
		return err
	}
	defer c.op.release()
	if c.get().State.Status != container.StateRestarting { // somebody was quicker
		return nil
	}
	return n.start(c, false)
}

// admit makes a container of what has arrived. If the agent dies meanwhile, the next one does it again.
func (n *Node) admit(dir string, m movedContainer) (*ctr, error) {
	for i, v := range m.Volumes {
		err := os.Rename(stagedVolume(dir, i), n.volumes.dir(v.Name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // else it is there already
			return nil, err
		}
	}
	r := m.Record
	for i, p := range r.Mounts {
		if p.Type == mount.TypeVolume && !p.plugged() {
			r.Mounts[i].Source = n.volumes.data(p.Name)
		}
		if p.Of == n.cfg.ID {
			r.Mounts[i].Of = ""
		}
	}
	if r.Leaving.Runs {
		r.State.Status = container.StateRestarting // so that the next agent starts it if this one doesn't
	}
	r.Leaving = nil
	if err := n.index.claim(r.Name, r.ID); err != nil { // the cluster gives it its name back
		r.Name += "-" + r.ID[:12]
		if err := n.index.claim(r.Name, r.ID); err != nil {
			return nil, err
		}
	}
	if err := errors.Join(r.create(dir), disk.SyncAll(dir)); err != nil {
		return nil, err
	}
	if err := forgetArrival(dir); err != nil {
		return nil, err
	}
	c := newCtr(dir, r)
	n.index.add(c)
	for _, v := range m.Volumes {
		n.volumeChanged(events.ActionCreate, v.Name)
	}
	n.emit(r, events.ActionCreate, nil)
	return c, nil
}

func forgetArrival(dir string) error {
	return errors.Join(os.RemoveAll(filepath.Join(dir, arrivalFile)), os.RemoveAll(filepath.Join(dir, "volumes")))
}
