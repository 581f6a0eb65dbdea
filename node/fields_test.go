package node

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/blkiodev"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/mount"
	mobynet "github.com/moby/moby/api/types/network"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/apitest"
)

var update = flag.Bool("update", false, "write the table of fields into docs/compatibility.md")

// asking is a request for a container.
type asking struct {
	container.Config
	container.HostConfig
	mobynet.EndpointSettings // in the default network
	mount.Mount              // none if its type is empty

	more  map[string]*mobynet.EndpointSettings // in other networks
	other string                               // a directory of the test's own
}

// outcome is what becomes of a field.
type outcome string

const (
	honoured outcome = "honoured"
	limited  outcome = "honoured; left out with a warning, or refused, where the kernel lacks it"
	warned   outcome = "left out with a warning"
	refused  outcome = "refused"
	ignored  outcome = "no effect"
)

// field is one that a request may have.
type field struct {
	outcome
	why   string
	ask   func(*asking)
	given func(*asking) // what else there is, with the field and without
}

// TestFieldsAreListed: docs/compatibility.md says what becomes of each field of a request for a
// container. Each is tried. After a change, this writes the table anew:
//
//	go test ./node -run TestFieldsAreListed -update
func TestFieldsAreListed(t *testing.T) {
	w := newWorld(t)
	a := w.boot(t, w.handle(0))
	require.NoError(t, os.MkdirAll(filepath.Join(w.dir, "rootfs", "full"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(w.dir, "rootfs", "full", "file"), nil, 0o600))
	plugin, err := os.ReadFile("../integration/plugins/shoal-volume-dir")
	require.NoError(t, err)
	require.NoError(t, os.Mkdir(filepath.Join(w.dir, "plugins"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(w.dir, "plugins", "shoal-volume-dir"), plugin, 0o755))
	a.start(t, a.create(t, "other", &container.HostConfig{Binds: []string{"theirs:/theirs"}}, "forever"))

	var table strings.Builder
	table.WriteString("| part of the request | fields | what Shoal does |\n|---|---|---|\n")
	for _, part := range []struct {
		name   string
		like   any
		fields map[string]field
	}{
		{"`Config`", container.Config{}, configFields}, {"`HostConfig`", container.HostConfig{}, hostFields},
		{"`Resources`, in `HostConfig`", container.Resources{}, resourceFields},
		{"`Mounts`, in `HostConfig`", mount.Mount{}, mountFields}, {"`EndpointsConfig`", mobynet.EndpointSettings{}, endpointFields},
	} {
		names := fieldsOf(reflect.TypeOf(part.like))
		said := map[string][]string{}
		var order []string
		for _, name := range names {
			f, ok := part.fields[name]
			require.True(t, ok, "%s: what becomes of %s?", part.name, name)
			t.Run(name, func(t *testing.T) { a.try(t, f) })
			what := string(f.outcome)
			if f.why != "" {
				what += ": " + f.why
			}
			if said[what] == nil {
				order = append(order, what)
			}
			said[what] = append(said[what], "`"+name+"`")
		}
		require.Len(t, part.fields, len(names), "%s has fields that there aren't", part.name)
		for _, what := range order {
			fmt.Fprintf(&table, "| %s | %s | %s |\n", part.name, strings.Join(said[what], ", "), what)
		}
	}
	apitest.Documented(t, "../docs/compatibility.md", "fields", table.String(), *update)
}

// fieldsOf are the names of a struct's fields as requests have them, with those of Docker's structs
// in it.
func fieldsOf(s reflect.Type) []string {
	var names []string
	for f := range s.Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" {
			name = f.Name
		}
		switch {
		case f.Anonymous:
		case f.Type.Kind() == reflect.Pointer && f.Type.Elem().Kind() == reflect.Struct && f.Type.Elem().PkgPath() == s.PkgPath():
			for _, inner := range fieldsOf(f.Type.Elem()) {
				names = append(names, name+"."+inner)
			}
		default:
			names = append(names, name)
		}
	}
	return names
}

// try makes a container with a field and one without, and sees whether that makes a difference.
func (a *agent) try(t *testing.T, f field) {
	if f.ask == nil {
		return
	}
	var without, with asking
	other := t.TempDir()
	for _, r := range []*asking{&without, &with} {
		r.other = other
		r.Config.Image, r.Config.Cmd = "busybox", []string{"forever"}
		if f.given != nil {
			f.given(r)
		}
	}
	f.ask(&with)
	before, _, err := a.effects(t, without)
	if err != nil {
		before = err.Error()
	}
	after, warnings, err := a.effects(t, with)
	switch f.outcome {
	case refused:
		require.Error(t, err)
		require.Contains(t, []int{400, 404, 501}, api.Status(err), "%v", err)
	case limited:
		require.True(t, before != after || len(warnings) > 0 || errdefs.IsInvalidArgument(err), "it makes no difference")
	case warned:
		require.NoError(t, err)
		require.NotEmpty(t, warnings)
	case honoured:
		require.NoError(t, err)
		require.Empty(t, warnings)
		require.NotEqual(t, before, after)
	case ignored:
		require.NoError(t, err)
		require.Empty(t, warnings)
		require.Equal(t, before, after)
	}
}

// effects is all that can be seen of a container's life.
func (a *agent) effects(t *testing.T, r asking) (seen string, warnings []string, err error) {
	ctx := t.Context()
	endpoints := map[string]*mobynet.EndpointSettings{}
	if r.HostConfig.NetworkMode == "" {
		endpoints["bridge"] = &r.EndpointSettings
	}
	for name, e := range r.more {
		endpoints[name] = e
	}
	if r.Mount.Type != "" {
		r.HostConfig.Mounts = append(r.HostConfig.Mounts, r.Mount)
	}
	made, err := a.CreateContainer(ctx, api.CreateOptions{
		Name: "cc", Config: &r.Config, HostConfig: &r.HostConfig, Networking: &mobynet.NetworkingConfig{EndpointsConfig: endpoints},
	})
	if err != nil {
		return "", nil, err
	}
	id := made.ID
	defer func() {
		err := a.RemoveContainer(context.WithoutCancel(ctx), id, api.RemoveOptions{Force: true, Volumes: true})
		require.True(t, err == nil || errdefs.IsNotFound(err), "%v", err)
		if len(r.HostConfig.Mounts) > 0 { // prune leaves those with options
			err := a.RemoveVolume(context.WithoutCancel(ctx), "data", true)
			require.NoError(t, err)
		}
		_, err = a.PruneVolumes(context.WithoutCancel(ctx), api.Filters{"all": {"true"}})
		require.NoError(t, err)
	}()
	if err := a.StartContainer(ctx, id, api.StartOptions{}); err != nil {
		return "", nil, err
	}
	i, err := a.InspectContainer(ctx, id, api.InspectOptions{})
	require.NoError(t, err)
	listed, err := a.ListContainers(ctx, api.ListOptions{Filters: api.Filters{"id": {id}}})
	require.NoError(t, err)
	volumes, err := a.ListVolumes(ctx, nil)
	require.NoError(t, err)
	for i := range volumes.Volumes {
		volumes.Volumes[i].CreatedAt = ""
	}
	for _, e := range i.NetworkSettings.Networks {
		e.DriverOpts = nil
	}
	c, err := a.index.find(id)
	require.NoError(t, err)
	a.h.mu.Lock()
	task := a.h.tasks[id]
	request := a.h.requests[id]
	a.h.signals = nil
	a.h.mu.Unlock()
	var files []string
	for _, name := range networkFiles {
		text, err := os.ReadFile(filepath.Join(c.dir, name))
		require.NoError(t, err)
		files = append(files, string(text))
	}
	for _, m := range i.Mounts {
		in, _ := os.ReadDir(m.Source) // not everything that is mounted is a directory
		files = append(files, fmt.Sprint(m.Destination, len(in)))
	}
	all, err := json.Marshal([]any{
		task.bundle, request, i.NetworkSettings, i.Mounts, i.State.Health != nil, listed[0].Image, listed[0].Labels,
		volumes.Volumes, imageConfig(c.get().Config), files, a.ending(t, id, task),
	})
	require.NoError(t, err)
	seen = strings.NewReplacer(id, "ID", id[:12], "ID").Replace(string(all))
	for _, m := range i.Mounts {
		if len(m.Name) == 64 {
			seen = strings.ReplaceAll(seen, m.Name, "VOLUME")
		}
	}
	return seen, made.Warnings, nil
}

// ending ends a container's process, and if it stays so, starts it again and stops it.
func (a *agent) ending(t *testing.T, id string, task *fakeTask) string {
	task.end(3)
	var how string
	require.Eventually(t, func() bool {
		i, err := a.InspectContainer(context.Background(), id, api.InspectOptions{})
		switch {
		case errdefs.IsNotFound(err):
			how = "removed"
		case err == nil && i.RestartCount > 0:
			how = "restarted"
		case err == nil && i.State.Status == container.StateExited && !i.HostConfig.AutoRemove && i.HostConfig.RestartPolicy.IsNone():
			how = "exited"
		}
		return how != ""
	}, time.Minute, time.Millisecond)
	if how != "exited" {
		return how
	}
	a.start(t, id)
	began := time.Now()
	require.NoError(t, a.StopContainer(t.Context(), id, api.StopOptions{}))
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	if len(a.h.signals) > 1 { // it had to be killed
		how += fmt.Sprint(" after a second: ", time.Since(began) >= time.Second)
	}
	return fmt.Sprint(how, a.h.signals)
}

const forWindows = "it is for Windows"

var configFields = map[string]field{
	"Hostname":        {honoured, "", func(r *asking) { r.Hostname = "h" }, nil},
	"Domainname":      {honoured, "", func(r *asking) { r.Domainname = "d" }, nil},
	"User":            {honoured, "", func(r *asking) { r.User = "1000" }, nil},
	"AttachStdin":     {ignored, "clients attach by a call of its own", func(r *asking) { r.AttachStdin = true }, nil},
	"AttachStdout":    {ignored, "clients attach by a call of its own", func(r *asking) { r.AttachStdout = true }, nil},
	"AttachStderr":    {ignored, "clients attach by a call of its own", func(r *asking) { r.AttachStderr = true }, nil},
	"ExposedPorts":    {honoured, "", func(r *asking) { r.ExposedPorts = mobynet.PortSet{mobynet.MustParsePort("81"): {}} }, nil},
	"Tty":             {honoured, "", func(r *asking) { r.Tty = true }, nil},
	"OpenStdin":       {honoured, "", func(r *asking) { r.OpenStdin = true }, nil},
	"StdinOnce":       {honoured, "", func(r *asking) { r.StdinOnce = true }, nil},
	"Env":             {honoured, "", func(r *asking) { r.Env = []string{"A=b"} }, nil},
	"Cmd":             {honoured, "", func(r *asking) { r.Cmd = []string{"forever", "young"} }, nil},
	"Healthcheck":     {honoured, "", func(r *asking) { r.Healthcheck = &container.HealthConfig{Test: []string{"CMD", "true"}} }, nil},
	"ArgsEscaped":     {ignored, forWindows, func(r *asking) { r.ArgsEscaped = true }, nil},
	"Image":           {honoured, "", func(r *asking) { r.Config.Image = "busybox:latest" }, nil},
	"Volumes":         {honoured, "", func(r *asking) { r.Volumes = map[string]struct{}{"/v": {}} }, nil},
	"WorkingDir":      {honoured, "", func(r *asking) { r.WorkingDir = "/w" }, nil},
	"Entrypoint":      {honoured, "", func(r *asking) { r.Entrypoint = []string{"forever"} }, nil},
	"NetworkDisabled": {honoured, "", func(r *asking) { r.NetworkDisabled = true }, nil},
	"OnBuild":         {honoured, "", func(r *asking) { r.OnBuild = []string{"RUN true"} }, nil},
	"Labels":          {honoured, "", func(r *asking) { r.Config.Labels = map[string]string{"a": "b"} }, nil},
	"StopSignal":      {honoured, "", func(r *asking) { r.StopSignal = "SIGKILL" }, nil},
	"StopTimeout": {honoured, "", func(r *asking) { r.StopTimeout = new(0) }, func(r *asking) {
		r.Cmd, r.StopTimeout = []string{"stubborn"}, new(1)
	}},
	"Shell": {honoured, "", func(r *asking) { r.Shell = []string{"/bin/other"} }, nil},
}

var hostFields = map[string]field{
	"Binds":           {honoured, "", func(r *asking) { r.Binds = []string{"/sys/kernel:/t"} }, nil},
	"ContainerIDFile": {ignored, "clients write it", func(r *asking) { r.ContainerIDFile = "/tmp/id" }, nil},
	"LogConfig": {honoured, "", func(r *asking) {
		r.LogConfig = container.LogConfig{Type: logJSON, Config: map[string]string{"max-size": "1m"}}
	}, nil},
	"NetworkMode": {honoured, "", func(r *asking) { r.NetworkMode = "none" }, nil},
	"PortBindings": {honoured, "", func(r *asking) {
		r.PortBindings = mobynet.PortMap{mobynet.MustParsePort("80"): {{HostPort: "8080"}}}
	}, nil},
	"RestartPolicy": {honoured, "", func(r *asking) { r.RestartPolicy.Name = "always" }, nil},
	"AutoRemove":    {honoured, "", func(r *asking) { r.AutoRemove = true }, nil},
	"VolumeDriver": {honoured, "", func(r *asking) { r.VolumeDriver = "dir" }, func(r *asking) {
		r.Volumes = map[string]struct{}{"/v": {}}
	}},
	"VolumesFrom":     {honoured, "", func(r *asking) { r.VolumesFrom = []string{"other"} }, nil},
	"ConsoleSize":     {honoured, "", func(r *asking) { r.ConsoleSize = [2]uint{30, 100} }, nil},
	"Annotations":     {honoured, "", func(r *asking) { r.Annotations = map[string]string{"a": "b"} }, nil},
	"CapAdd":          {honoured, "", func(r *asking) { r.CapAdd = []string{"NET_ADMIN"} }, nil},
	"CapDrop":         {honoured, "", func(r *asking) { r.CapDrop = []string{"KILL"} }, nil},
	"CgroupnsMode":    {honoured, "", func(r *asking) { r.CgroupnsMode = "private" }, func(r *asking) { r.CgroupnsMode = "host" }},
	"Dns":             {honoured, "", func(r *asking) { r.DNS = []netip.Addr{netip.MustParseAddr("192.0.2.1")} }, nil},
	"DnsOptions":      {honoured, "", func(r *asking) { r.DNSOptions = []string{"ndots:3"} }, nil},
	"DnsSearch":       {honoured, "", func(r *asking) { r.DNSSearch = []string{"example.org"} }, nil},
	"ExtraHosts":      {honoured, "", func(r *asking) { r.ExtraHosts = []string{"a:192.0.2.1"} }, nil},
	"GroupAdd":        {honoured, "", func(r *asking) { r.GroupAdd = []string{"7"} }, nil},
	"IpcMode":         {honoured, "", func(r *asking) { r.IpcMode = "none" }, nil},
	"Cgroup":          {refused, "other containers' cgroups can't be shared", func(r *asking) { r.Cgroup = "container:other" }, nil},
	"Links":           {honoured, "", func(r *asking) { r.HostConfig.Links = []string{"other:x"} }, nil},
	"OomScoreAdj":     {honoured, "", func(r *asking) { r.OomScoreAdj = 5 }, nil},
	"PidMode":         {honoured, "", func(r *asking) { r.PidMode = "host" }, nil},
	"Privileged":      {honoured, "", func(r *asking) { r.Privileged = true }, nil},
	"PublishAllPorts": {honoured, "", func(r *asking) { r.PublishAllPorts = true }, nil},
	"ReadonlyRootfs":  {honoured, "", func(r *asking) { r.ReadonlyRootfs = true }, nil},
	"SecurityOpt":     {honoured, "", func(r *asking) { r.SecurityOpt = []string{"no-new-privileges"} }, nil},
	"StorageOpt":      {refused, "root file systems have no size of their own", func(r *asking) { r.StorageOpt = map[string]string{"size": "1g"} }, nil},
	"Tmpfs":           {honoured, "", func(r *asking) { r.Tmpfs = map[string]string{"/t": ""} }, nil},
	"UTSMode":         {honoured, "", func(r *asking) { r.UTSMode = "host" }, nil},
	"UsernsMode":      {ignored, "no container has a user namespace of its own", func(r *asking) { r.UsernsMode = "host" }, nil},
	"ShmSize":         {honoured, "", func(r *asking) { r.ShmSize = 1 << 20 }, nil},
	"Sysctls":         {honoured, "", func(r *asking) { r.Sysctls = map[string]string{"net.ipv4.ip_forward": "0"} }, nil},
	"Runtime":         {refused, "there is only `runc`", func(r *asking) { r.Runtime = "nosuch" }, nil},
	"Umask":           {honoured, "", func(r *asking) { r.Umask = new(uint32(0o77)) }, nil},
	"Isolation":       {refused, forWindows, func(r *asking) { r.Isolation = "hyperv" }, nil},
	"Mounts":          {honoured, "", func(r *asking) { r.Mounts = []mount.Mount{{Type: "tmpfs", Target: "/t"}} }, nil},
	"MaskedPaths":     {honoured, "", func(r *asking) { r.MaskedPaths = []string{} }, nil},
	"ReadonlyPaths":   {honoured, "", func(r *asking) { r.ReadonlyPaths = []string{} }, nil},
	"Init":            {honoured, "", func(r *asking) { r.Init = new(true) }, nil},
}

func throttled() []*blkiodev.ThrottleDevice {
	return []*blkiodev.ThrottleDevice{{Path: "/dev/zero", Rate: 1 << 20}}
}

var resourceFields = map[string]field{
	"CpuShares":    {limited, "", func(r *asking) { r.CPUShares = 512 }, nil},
	"Memory":       {limited, "", func(r *asking) { r.Memory = 64 << 20 }, nil},
	"NanoCpus":     {limited, "", func(r *asking) { r.NanoCPUs = 5e8 }, nil},
	"CgroupParent": {honoured, "", func(r *asking) { r.CgroupParent = "/x" }, nil},
	"BlkioWeight":  {limited, "", func(r *asking) { r.BlkioWeight = 500 }, nil},
	"BlkioWeightDevice": {limited, "", func(r *asking) {
		r.BlkioWeightDevice = []*blkiodev.WeightDevice{{Path: "/dev/zero", Weight: 500}}
	}, nil},
	"BlkioDeviceReadBps":   {limited, "", func(r *asking) { r.BlkioDeviceReadBps = throttled() }, nil},
	"BlkioDeviceWriteBps":  {limited, "", func(r *asking) { r.BlkioDeviceWriteBps = throttled() }, nil},
	"BlkioDeviceReadIOps":  {limited, "", func(r *asking) { r.BlkioDeviceReadIOps = throttled() }, nil},
	"BlkioDeviceWriteIOps": {limited, "", func(r *asking) { r.BlkioDeviceWriteIOps = throttled() }, nil},
	"CpuPeriod":            {limited, "", func(r *asking) { r.CPUPeriod = 50000 }, nil},
	"CpuQuota":             {limited, "", func(r *asking) { r.CPUQuota = 50000 }, nil},
	"CpuRealtimePeriod":    {limited, "", func(r *asking) { r.CPURealtimePeriod = 50000 }, nil},
	"CpuRealtimeRuntime":   {limited, "", func(r *asking) { r.CPURealtimeRuntime = 50000 }, nil},
	"CpusetCpus":           {limited, "", func(r *asking) { r.CpusetCpus = "0" }, nil},
	"CpusetMems":           {limited, "", func(r *asking) { r.CpusetMems = "0" }, nil},
	"Devices": {honoured, "", func(r *asking) {
		r.Devices = []container.DeviceMapping{{PathOnHost: "/dev/zero", PathInContainer: "/dev/nil"}}
	}, nil},
	"DeviceCgroupRules":  {honoured, "", func(r *asking) { r.DeviceCgroupRules = []string{"c 1:3 r"} }, nil},
	"DeviceRequests":     {refused, "there are no device drivers", func(r *asking) { r.DeviceRequests = []container.DeviceRequest{{Driver: "nvidia"}} }, nil},
	"MemoryReservation":  {limited, "", func(r *asking) { r.MemoryReservation = 32 << 20 }, nil},
	"MemorySwap":         {limited, "", func(r *asking) { r.MemorySwap = 100 << 20 }, func(r *asking) { r.Memory = 64 << 20 }},
	"MemorySwappiness":   {limited, "", func(r *asking) { r.MemorySwappiness = new(int64(10)) }, nil},
	"OomKillDisable":     {limited, "", func(r *asking) { r.OomKillDisable = new(true) }, nil},
	"PidsLimit":          {limited, "", func(r *asking) { r.PidsLimit = new(int64(50)) }, nil},
	"Ulimits":            {honoured, "", func(r *asking) { r.Ulimits = []*container.Ulimit{{Name: "nofile", Soft: 99, Hard: 99}} }, nil},
	"CpuCount":           {ignored, forWindows, func(r *asking) { r.CPUCount = 1 }, nil},
	"CpuPercent":         {warned, forWindows, func(r *asking) { r.CPUPercent = 50 }, nil},
	"IOMaximumIOps":      {refused, forWindows, func(r *asking) { r.IOMaximumIOps = 1 }, nil},
	"IOMaximumBandwidth": {refused, forWindows, func(r *asking) { r.IOMaximumBandwidth = 1 }, nil},
}

func bound(r *asking) {
	r.Mount = mount.Mount{Type: mount.TypeBind, Source: "/sys/kernel", Target: "/m"}
}
func filled(r *asking) {
	r.Mount = mount.Mount{Type: mount.TypeVolume, Source: "data", Target: "/full"}
}
func inMemory(r *asking) { r.Mount = mount.Mount{Type: mount.TypeTmpfs, Target: "/m"} }

var mountFields = map[string]field{
	"Type":        {honoured, "`bind`, `volume` and `tmpfs`; images can't be mounted yet", inMemory, nil},
	"Source":      {honoured, "", func(r *asking) { r.Source = r.other }, bound},
	"Target":      {honoured, "", func(r *asking) { r.Target = "/n" }, bound},
	"ReadOnly":    {honoured, "", func(r *asking) { r.ReadOnly = true }, bound},
	"Consistency": {ignored, "it is for Docker Desktop", func(r *asking) { r.Consistency = mount.ConsistencyCached }, bound},
	"BindOptions.Propagation": {honoured, "", func(r *asking) {
		r.BindOptions = &mount.BindOptions{Propagation: mount.PropagationPrivate}
	}, bound},
	"BindOptions.NonRecursive": {honoured, "", func(r *asking) { r.BindOptions = &mount.BindOptions{NonRecursive: true} }, bound},
	"BindOptions.CreateMountpoint": {honoured, "", func(r *asking) {
		r.BindOptions = &mount.BindOptions{CreateMountpoint: true}
	}, func(r *asking) { bound(r); r.Source = r.other + "/missing" }},
	"BindOptions.ReadOnlyNonRecursive": {honoured, "", func(r *asking) {
		r.BindOptions = &mount.BindOptions{ReadOnlyNonRecursive: true}
	}, func(r *asking) { bound(r); r.ReadOnly = true }},
	"BindOptions.ReadOnlyForceRecursive": {honoured, "", nil, nil}, // it is so anyway, or can't be
	"VolumeOptions.NoCopy":               {honoured, "", func(r *asking) { r.VolumeOptions = &mount.VolumeOptions{NoCopy: true} }, filled},
	"VolumeOptions.Labels": {honoured, "", func(r *asking) {
		r.VolumeOptions = &mount.VolumeOptions{Labels: map[string]string{"a": "b"}}
	}, filled},
	"VolumeOptions.Subpath": {honoured, "", func(r *asking) { r.VolumeOptions = &mount.VolumeOptions{Subpath: "."} }, filled},
	"VolumeOptions.DriverConfig.Name": {honoured, "", func(r *asking) {
		r.VolumeOptions = &mount.VolumeOptions{DriverConfig: &mount.Driver{Name: "dir"}}
	}, filled},
	"VolumeOptions.DriverConfig.Options": {honoured, "", func(r *asking) {
		r.VolumeOptions = &mount.VolumeOptions{DriverConfig: &mount.Driver{Options: map[string]string{"type": "none", "o": "bind", "device": "/sys/kernel"}}}
	}, filled},
	"ImageOptions.Subpath": {refused, "images can't be mounted yet", func(r *asking) {
		r.Mount.Type, r.ImageOptions = mount.TypeImage, &mount.ImageOptions{Subpath: "x"}
	}, filled},
	"TmpfsOptions.SizeBytes": {honoured, "", func(r *asking) { r.TmpfsOptions = &mount.TmpfsOptions{SizeBytes: 1 << 20} }, inMemory},
	"TmpfsOptions.Mode":      {honoured, "", func(r *asking) { r.TmpfsOptions = &mount.TmpfsOptions{Mode: 0o700} }, inMemory},
	"TmpfsOptions.Options": {honoured, "", func(r *asking) {
		r.TmpfsOptions = &mount.TmpfsOptions{Options: [][]string{{"exec"}}}
	}, inMemory},
}

const answers = "answers have it"

var endpointFields = map[string]field{
	"IPAMConfig.IPv4Address": {honoured, "", func(r *asking) {
		r.IPAMConfig = &mobynet.EndpointIPAMConfig{IPv4Address: netip.MustParseAddr("10.1.0.9")}
	}, nil},
	"IPAMConfig.IPv6Address": {refused, "the default network has no IPv6; networks made with `--ipv6` honour it", func(r *asking) {
		r.IPAMConfig = &mobynet.EndpointIPAMConfig{IPv6Address: netip.MustParseAddr("fd00::9")}
	}, nil},
	"IPAMConfig.LinkLocalIPs": {honoured, "", func(r *asking) {
		r.IPAMConfig = &mobynet.EndpointIPAMConfig{LinkLocalIPs: []netip.Addr{netip.MustParseAddr("169.254.0.9")}}
	}, nil},
	"Links":      {honoured, "", func(r *asking) { r.EndpointSettings.Links = []string{"other:x"} }, nil},
	"Aliases":    {honoured, "", func(r *asking) { r.Aliases = []string{"x"} }, nil},
	"DriverOpts": {ignored, "networks have no options for single containers", func(r *asking) { r.DriverOpts = map[string]string{"a": "b"} }, nil},
	"GwPriority": {honoured, "", func(r *asking) { r.GwPriority = -1 }, func(r *asking) {
		r.more = map[string]*mobynet.EndpointSettings{"net": {NetworkID: "id of net"}}
	}},
	"MacAddress": {honoured, "", func(r *asking) { r.MacAddress = mobynet.HardwareAddr{2, 0, 0, 0, 0, 1} }, nil},

	"NetworkID":           {ignored, answers, func(r *asking) { r.NetworkID = "x" }, nil},
	"EndpointID":          {ignored, answers, func(r *asking) { r.EndpointID = "x" }, nil},
	"Gateway":             {ignored, answers, func(r *asking) { r.Gateway = netip.MustParseAddr("10.1.0.9") }, nil},
	"IPAddress":           {ignored, answers, func(r *asking) { r.IPAddress = netip.MustParseAddr("10.1.0.9") }, nil},
	"IPPrefixLen":         {ignored, answers, func(r *asking) { r.IPPrefixLen = 9 }, nil},
	"IPv6Gateway":         {ignored, answers, func(r *asking) { r.IPv6Gateway = netip.MustParseAddr("fd00::9") }, nil},
	"GlobalIPv6Address":   {ignored, answers, func(r *asking) { r.GlobalIPv6Address = netip.MustParseAddr("fd00::9") }, nil},
	"GlobalIPv6PrefixLen": {ignored, answers, func(r *asking) { r.GlobalIPv6PrefixLen = 9 }, nil},
	"DNSNames":            {ignored, answers, func(r *asking) { r.DNSNames = []string{"x"} }, nil},
}
