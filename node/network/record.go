package network

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"

	mobynet "github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/node/network/ipam"
	"github.com/shoal-engine/shoal/node/network/links"
)

// recordVersion is the format of the files below Root. Of version 1 upgraded reads
// what containers have that go on.
const recordVersion = 2

// record is a container on disk.
type record struct {
	Version     int             `json:"version"`
	ContainerID string          `json:"container"`
	ID          string          `json:"sandbox"`
	Netns       string          `json:"netns"` // file name below RunDir
	Endpoints   []endpoint      `json:"endpoints,omitempty"`
	Ports       []recordPublish `json:"ports,omitempty"`
}

// endpoint is a container's part in a network.
type endpoint struct {
	ID       string       `json:"id"`
	Network  string       `json:"network,omitempty"` // its ID; empty is the default one
	Link     string       `json:"link"`
	Inside   string       `json:"inside,omitempty"`   // the link's name there; empty is links.Inside
	Internal bool         `json:"internal,omitempty"` // the network leads nowhere else
	Address  netip.Prefix `json:"address"`
	Gateway  netip.Addr   `json:"gateway"`
	MAC      string       `json:"mac"`
	IPv6     links.IPv6   `json:"ipv6,omitzero"`
	// Parent is the host's link in a macvlan or ipvlan network. There is no Link then.
	Parent string `json:"parent,omitempty"`
}

type recordPublish struct {
	HostIP        netip.Addr `json:"hostIP,omitzero"`
	HostPort      uint16     `json:"hostPort"`
	ContainerPort uint16     `json:"containerPort"`
	Proto         string     `json:"proto"`
}

// fileName is what may be part of a path: no separator, no leading dot.
var fileName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}$`)

// links are the host's ends of the container's links.
func (r record) links() []string {
	var names []string
	for _, e := range r.Endpoints {
		if e.bridged() {
			names = append(names, e.Link)
		}
	}
	return names
}

// exit is the endpoint that leads elsewhere through the host, and that published ports lead to; -1 if none does.
func (r record) exit() int {
	return slices.IndexFunc(r.Endpoints, func(e endpoint) bool { return !e.Internal && e.bridged() })
}

// freeLink is a name for one more link in the container's namespace.
func (r record) freeLink() string {
	for i := 0; ; i++ {
		name := fmt.Sprint("eth", i)
		if !slices.ContainsFunc(r.Endpoints, func(e endpoint) bool { return e.inside() == name }) {
			return name
		}
	}
}

func (r record) publishes() []Publish {
	var ps []Publish
	for _, p := range r.Ports {
		ps = append(ps, Publish{HostIP: p.HostIP, HostPort: p.HostPort, ContainerPort: p.ContainerPort, Proto: mobynet.IPProtocol(p.Proto)})
	}
	return ps
}

func (r *record) setPublishes(ps []Publish) {
	r.Ports = nil
	for _, p := range ps {
		r.Ports = append(r.Ports, recordPublish{HostIP: p.HostIP, HostPort: p.HostPort, ContainerPort: p.ContainerPort, Proto: string(p.Proto)})
	}
}

// decodeRecord reads a container back and trusts none of it.
func decodeRecord(b []byte) (record, error) {
	var r record
	if err := json.Unmarshal(b, &r); err != nil {
		return record{}, fmt.Errorf("decode container: %w", err)
	}
	if r.Version == 1 {
		r = upgraded(b)
	}
	if r.Version != recordVersion {
		return record{}, fmt.Errorf("decode container: version %d is unknown", r.Version)
	}
	if !fileName.MatchString(r.ContainerID) || !fileName.MatchString(r.Netns) {
		return record{}, errors.New("decode container: a name is not a file name")
	}
	for _, e := range r.Endpoints {
		if err := e.check(); err != nil {
			return record{}, fmt.Errorf("decode container: %w", err)
		}
	}
	if err := r.checkPorts(); err != nil {
		return record{}, fmt.Errorf("decode container: %w", err)
	}
	return r, nil
}

// upgraded reads a record of version 1.
func upgraded(b []byte) record {
	var old struct {
		record
		endpoint
		Mode       string
		EndpointID string `json:"endpoint"`
	}
	if json.Unmarshal(b, &old) != nil {
		return record{}
	}
	r := old.record
	r.Version, r.ID = recordVersion, old.EndpointID
	if old.Mode == "bridge" {
		old.endpoint.ID = old.EndpointID
		r.Endpoints = []endpoint{old.endpoint}
	}
	return r
}

// inside is the name of the link in the container's namespace.
func (e endpoint) inside() string { return cmp.Or(e.Inside, links.Inside) }

// bridged says whether the link leads to a bridge of the host.
func (e endpoint) bridged() bool { return e.Parent == "" }

func (e endpoint) check() error {
	if err := ipam.Check(e.Address.Masked()); err != nil {
		return err
	}
	if !e.Gateway.Is4() || !e.Address.Contains(e.Gateway) || e.Gateway == e.Address.Addr() {
		return fmt.Errorf("gateway %s is not a neighbour of %s", e.Gateway, e.Address)
	}
	if _, err := net.ParseMAC(e.MAC); err != nil {
		return err
	}
	for _, link := range []string{cmp.Or(e.Link, e.Parent), e.inside()} {
		if !fileName.MatchString(link) || len(link) > links.MaxName {
			return fmt.Errorf("%q is not a link's name", link)
		}
	}
	return nil
}

func (r record) checkPorts() error {
	for _, p := range r.publishes() {
		if err := p.Check(); err != nil {
			return err
		}
		if p.HostPort == 0 {
			return errors.New("a published port has no number")
		}
	}
	return nil
}
