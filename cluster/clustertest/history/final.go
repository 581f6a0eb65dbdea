package history

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"golang.org/x/sync/errgroup"

	"github.com/shoal-engine/shoal/api"
)

// settleLimit is how long a cluster may take, once everything is whole and nobody
// asks for anything, until all of it agrees.
const settleLimit = 40 * time.Second

// startLease is how long the catalog keeps the ports of a start whose end it hasn't heard of.
const startLease = 10 * time.Second

// Final looks at a cluster that is whole and left alone again. Engines are by the numbers
// of their nodes; the first is none.
type Final struct {
	Ops   []Op
	Seed  uint64
	Whole []api.Engine // the cluster, through every node
	Own   []api.Engine // every node alone
	// OwnAddresses says that containers of different nodes have different addresses.
	OwnAddresses bool

	all []Container // there are, as seen last
}

// Settle waits until the cluster agrees with itself and with the  It returns
// how long that took, what held last, and what still doesn't hold.
func (f *Final) Settle(ctx context.Context) (took time.Duration, late, found []string) {
	start := time.Now()
	for {
		found = f.look(ctx)
		if len(found) == 0 || time.Since(start) > settleLimit || !pause(ctx, 200*time.Millisecond) {
			return time.Since(start), late, found
		}
		late = found
	}
}

// brief is what everybody must agree on about a container.
type brief struct {
	Name  string
	State container.ContainerState
	Ports string
}

func briefly(s container.Summary) brief {
	var ports []string
	for _, p := range s.Ports {
		if p.PublicPort != 0 {
			ports = append(ports, strconv.Itoa(int(p.PublicPort)))
		}
	}
	slices.Sort(ports)
	return brief{strings.TrimPrefix(strings.Join(s.Names, ","), "/"), s.State, strings.Join(slices.Compact(ports), ",")}
}

// look compares everything once.
func (f *Final) look(ctx context.Context) []string {
	whole, found := f.lists(ctx, f.Whole)
	own, more := f.lists(ctx, f.Own)
	if found = append(found, more...); len(found) > 0 {
		return found
	}
	first := whole[1]
	for n := 2; n < len(whole); n++ {
		found = append(found, differences(fmt.Sprintf("node%d lists", n), whole[n], "node1", first)...)
	}
	for n := 1; n < len(whole); n++ {
		found = append(found, Contradictions(slices.Collect(maps.Values(whole[n])), f.OwnAddresses)...)
	}
	found = append(found, f.agree(first, own)...)
	return append(found, f.keeps(first, own)...)
}

// lists asks all at once for their containers.
func (f *Final) lists(ctx context.Context, es []api.Engine) ([]map[string]container.Summary, []string) {
	ctx, cancel := context.WithTimeout(ctx, OpLimit)
	defer cancel()
	out := make([]map[string]container.Summary, len(es))
	found := make([]string, len(es))
	var g errgroup.Group
	for n := 1; n < len(es); n++ {
		g.Go(func() error {
			cs, err := es[n].ListContainers(ctx, api.ListOptions{All: true})
			if err != nil {
				found[n] = fmt.Sprintf("node%d doesn't list its containers: %v", n, err)
			}
			out[n] = map[string]container.Summary{}
			for _, s := range cs {
				out[n][s.ID] = s
			}
			return nil
		})
	}
	_ = g.Wait() // errors are findings
	return out, slices.DeleteFunc(found, func(s string) bool { return s == "" })
}

func differences(who string, a map[string]container.Summary, other string, b map[string]container.Summary) []string {
	var found []string
	for id, s := range a {
		o, ok := b[id]
		switch {
		case !ok:
			found = append(found, fmt.Sprintf("%s %.12s %v, %s doesn't", who, id, briefly(s), other))
		case briefly(s) != briefly(o):
			found = append(found, fmt.Sprintf("%s %.12s as %v, %s as %v", who, id, briefly(s), other, briefly(o)))
		case strings.Contains(s.Status, "Unreachable"):
			found = append(found, fmt.Sprintf("%s %.12s as %s", who, id, s.Status))
		}
	}
	for id, s := range b {
		if _, ok := a[id]; !ok {
			found = append(found, fmt.Sprintf("%s no %.12s %v, %s does", who, id, briefly(s), other))
		}
	}
	return found
}

// agree compares the catalog with the nodes themselves. A claim whose creation ended
// unclear may wait for its container.
func (f *Final) agree(whole map[string]container.Summary, own []map[string]container.Summary) []string {
	var found []string
	all := map[string]container.Summary{}
	for n, cs := range own {
		for id, s := range cs {
			if _, twice := all[id]; twice {
				found = append(found, fmt.Sprintf("container %.12s is on two nodes, node%d is one", id, n))
			}
			all[id] = s
		}
	}
	claimed := map[string]container.Summary{}
	for id, s := range whole {
		op, known := f.byLabel(s.Labels)
		if _, made := all[id]; !made && known && op.Verdict == Unclear {
			claimed[id] = s
		}
	}
	maps.Copy(all, claimed)
	for id, s := range whole {
		if f.denied(s, all[id], whole) {
			own := all[id]
			own.Ports = nil
			all[id] = own
		}
	}
	return append(found, differences("the cluster lists", whole, "the nodes themselves", all)...)
}

// denied says whether the cluster rightly doesn't show a container's port that its node does:
// another one got it while the node was removed.
func (f *Final) denied(s, own container.Summary, whole map[string]container.Summary) bool {
	port := briefly(own).Ports
	if port == "" || briefly(s).Ports != "" {
		return false
	}
	for id, o := range whole {
		if id != s.ID && briefly(o).Ports == port {
			return true
		}
	}
	return false
}

// keeps compares the cluster with what was asked of it.
func (f *Final) keeps(whole map[string]container.Summary, own []map[string]container.Summary) []string {
	var found []string
	f.all = nil
	made := map[int]string{}
	for id, s := range whole {
		op, known := f.byLabel(s.Labels)
		if !known {
			continue
		}
		now := Container{ID: id, Name: briefly(s).Name, Made: op, State: string(s.State)}
		if f.OwnAddresses {
			now.Address = addressOf(s)
		}
		if port, err := strconv.ParseUint(briefly(s).Ports, 10, 16); err == nil {
			now.Port = uint16(port)
		}
		now.Node = max(0, slices.IndexFunc(own, func(cs map[string]container.Summary) bool { _, here := cs[id]; return here }))
		f.all = append(f.all, now)
		if other, twice := made[op.N]; twice {
			found = append(found, fmt.Sprintf("one creation made %.12s and %.12s: %s", id, other, op))
		}
		made[op.N] = id
		if op.Verdict == Refused {
			found = append(found, fmt.Sprintf("%.12s %v is there though its creation was refused: %s", id, briefly(s), op))
		}
	}
	return found
}

// byLabel finds the operation that made a container.
func (f *Final) byLabel(labels map[string]string) (Op, bool) {
	n, err := strconv.Atoi(labels[OpLabel])
	if err != nil || labels[RoundLabel] != strconv.FormatUint(f.Seed, 10) {
		return Op{}, false
	}
	i := slices.IndexFunc(f.Ops, func(o Op) bool { return o.N == n })
	if i < 0 {
		return Op{}, false
	}
	return f.Ops[i], true
}

// Containers are those of the round that there were when everybody agreed.
func (f *Final) Containers() []Container { return f.all }

// Again makes a container of every name that is free, with every port that is, and
// then removes everything the round made.
func (f *Final) Again(ctx context.Context) []string {
	whole, found := f.lists(ctx, f.Whole)
	taken := map[string]bool{}
	for _, s := range whole[1] {
		taken[briefly(s).Name] = true
		taken[briefly(s).Ports] = true // which it only has while it runs
	}
	port := 0
	for i := range Names {
		op := Op{N: -1 - i, Name: fmt.Sprint("n", i)}
		if taken[op.Name] {
			continue
		}
		for ; port < Ports && taken[strconv.Itoa(FirstPort+port)]; port++ {
		}
		if port < Ports {
			op.Port = FirstPort + uint16(port)
			port++
		}
		e := f.Whole[1+i%(len(f.Whole)-1)]
		if err := f.use(ctx, e, op); err != nil {
			found = append(found, fmt.Sprintf("name %s, port %d are free and can't be had: %v", op.Name, op.Port, err))
		}
	}
	return append(found, f.clear(ctx)...)
}

func (f *Final) use(ctx context.Context, e api.Engine, op Op) error {
	ctx, cancel := context.WithTimeout(ctx, 2*OpLimit+startLease)
	defer cancel()
	made, err := e.CreateContainer(ctx, (&Driver{Seed: f.Seed}).Sleeper(op))
	if err != nil {
		return err
	}
	err = e.StartContainer(ctx, made.ID, api.StartOptions{})
	if err != nil && strings.Contains(err.Error(), "port is already allocated") && pause(ctx, startLease) {
		return e.StartContainer(ctx, made.ID, api.StartOptions{})
	}
	return err
}

// clear removes every container there is.
func (f *Final) clear(ctx context.Context) []string {
	whole, found := f.lists(ctx, f.Whole)
	i := 0
	for id, s := range whole[1] {
		i++
		try, cancel := context.WithTimeout(ctx, 2*OpLimit)
		err := f.Whole[1+i%(len(f.Whole)-1)].RemoveContainer(try, id, api.RemoveOptions{Force: true})
		// A creation that ended unclear, and that no node has carried out, may give its claim back at any time.
		onlyClaimed := slices.ContainsFunc(f.all, func(c Container) bool { return c.ID == id && c.Node == 0 })
		if released := onlyClaimed && errdefs.IsNotFound(err); err != nil && !released {
			found = append(found, fmt.Sprintf("%.12s %v can't be removed: %v", id, briefly(s), err))
		}
		cancel()
	}
	for n, cs := range slices.Concat(f.rest(ctx, f.Whole), f.rest(ctx, f.Own)) {
		for id, s := range cs {
			found = append(found, fmt.Sprintf("%.12s %v is left after everything was removed (list %d)", id, briefly(s), n))
		}
	}
	return found
}

func (f *Final) rest(ctx context.Context, es []api.Engine) []map[string]container.Summary {
	cs, _ := f.lists(ctx, es) // who doesn't answer was told of before
	return cs
}
