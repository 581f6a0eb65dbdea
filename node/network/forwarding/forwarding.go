// Package forwarding has a host forward the packets of its containers: by the kernel's parameters, and
// past the host's own firewall.
package forwarding

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/statefile"
)

// The kernel forwards what comes in by a link if that link's parameter says so. Containers need
// that of every link, but their host is no router for that: ip_forward, which sets the parameter of all
// links, stays as it is, and as long as it is off our table drops what is neither from nor to
// containers. Others turn it on where they want a router, dockerd among them: it guards its
// containers only if it finds it off.
const (
	ipForward   = "ipv4/ip_forward"
	linksToCome = "default"
)

// file tells which links forwarded packets before the agent changed any.
const file = "forwarding.json"

// before is the file's content.
type before struct {
	Boot  string   `json:"boot"` // the kernel's ID of it: with the next one all is as the owner wants it
	Links []string `json:"links"`
}

func of(link string) string { return "ipv4/conf/" + link + "/forwarding" }

// Forwarding are a host's parameters.
type Forwarding struct {
	ns     namespace.Namespace
	files  statefile.Dir
	bridge string // ours: it is the last to change
}

// New changes nothing yet. bridge is that of the default network.
func New(ns namespace.Namespace, files statefile.Dir, bridge string) Forwarding {
	return Forwarding{ns: ns, files: files, bridge: bridge}
}

// ByOthers reports whether others want the host to forward packets.
func (f Forwarding) ByOthers() (router bool, err error) {
	err = f.ns.Do(func() error {
		if router = namespace.IsOn(ipForward); router {
			return nil
		}
		links, err := f.before()
		router = len(links) > 0
		return err
	})
	return router, err
}

// Start has the kernel forward what comes in by any link. Our table must be there: it drops what is
// neither from nor to containers.
func (f Forwarding) Start() error {
	return f.ns.Do(func() error {
		if namespace.IsOn(of(linksToCome)) && namespace.IsOn(of(f.bridge)) {
			return nil
		}
		return f.set(func(string) bool { return true })
	})
}

// Stop undoes Start.
func (f Forwarding) Stop() error {
	return f.ns.Do(func() error {
		changed := statefile.Read[before](f.files, file).Boot != "" || namespace.IsOn(of(f.bridge))
		if namespace.IsOn(ipForward) || !changed {
			return f.files.Remove(file)
		}
		links, err := f.before()
		if err != nil {
			return err
		}
		if err := f.set(func(link string) bool { return slices.Contains(links, link) }); err != nil {
			return err
		}
		return f.files.Remove(file)
	})
}

// before are the links that forwarded packets before an agent had all do so: with any, the
// host is a router. They are written down before that, as the kernel doesn't tell whose wish a
// setting is. It is called on a thread in the host's namespace.
func (f Forwarding) before() ([]string, error) {
	boot, err := bootID()
	if err != nil {
		return nil, err
	}
	links, err := configurable()
	if err != nil {
		return nil, err
	}
	links = slices.DeleteFunc(links, func(link string) bool { return !namespace.IsOn(of(link)) })
	known := statefile.Read[before](f.files, file)
	if known.Boot == boot && len(links) > 0 { // with none, somebody has turned all off since
		return known.Links, nil
	}
	if namespace.IsOn(of(linksToCome)) || namespace.IsOn(of(f.bridge)) {
		links = nil // by another agent, or by one whose state is lost
	}
	return links, f.files.WriteSynced(file, before{Boot: boot, Links: links})
}

// set says which links the kernel forwards packets of. It is
// called on a thread in the host's namespace.
func (f Forwarding) set(wanted func(link string) bool) error {
	links, err := configurable()
	if err != nil {
		return err
	}
	others := slices.DeleteFunc(links, func(link string) bool { return link == f.bridge })
	for _, link := range slices.Concat([]string{linksToCome}, others, []string{f.bridge}) {
		value := "0"
		if wanted(link) {
			value = "1"
		}
		if err := namespace.Sysctl(of(link), value); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

// configurable are the links that have parameters.
func configurable() ([]string, error) {
	entries, err := os.ReadDir("/proc/sys/net/ipv4/conf")
	if err != nil {
		return nil, fmt.Errorf("list links: %w", err)
	}
	var links []string
	for _, e := range entries {
		if e.Name() != "all" && e.Name() != linksToCome {
			links = append(links, e.Name())
		}
	}
	return links, nil
}

func bootID() (string, error) {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", fmt.Errorf("tell this boot from others: %w", err)
	}
	return string(boot), nil
}
