package forwarding

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/shoal-engine/shoal/node/network/links"
	"github.com/shoal-engine/shoal/node/network/namespace"
	"github.com/shoal-engine/shoal/node/network/statefile"
)

// routerIPv6 is the owner's to set. Turning it on, even for one link, deletes the default routes that
// the host has from router advertisements. force_forwarding (Linux 6.17) has no such effect.
const routerIPv6 = "ipv6/conf/all/forwarding"

func forceOf(link string) string { return "ipv6/conf/" + link + "/force_forwarding" }

// file6 lists the host's links that forward IPv6 because the agent said so.
const file6 = "forwarding6.json"

type forced struct {
	Boot  string `json:"boot"`
	Links []int  `json:"links"` // their indexes, in order
}

func canForce() bool {
	_, err := os.Stat("/proc/sys/net/" + forceOf("all"))
	return err == nil
}

// CanIPv6 reports whether the host can forward containers' IPv6 packets.
func (f Forwarding) CanIPv6() (can bool) {
	err := f.ns.Do(func() error {
		can = canForce() || namespace.IsOn(routerIPv6)
		return nil
	})
	return can && err == nil
}

// SyncIPv6 has the kernel forward IPv6 from these bridges, and the answers from the host's uplinks. Without
// bridges it undoes that. It calls guard before an uplink forwards: rules must drop what else comes in there.
func (f Forwarding) SyncIPv6(nl *netlink.Handle, bridges []int, guard func(uplinks []int) error) error {
	had := statefile.Read[forced](f.files, file6)
	if len(bridges) == 0 && len(had.Links) == 0 {
		return guard(nil)
	}
	boot, err := bootID()
	if err != nil {
		return err
	}
	if had.Boot != boot {
		had.Links = nil
	}
	return f.ns.Do(func() error {
		var now []int
		if len(bridges) > 0 && canForce() && !namespace.IsOn(routerIPv6) {
			if now, err = uplinks(nl, had.Links); err != nil {
				return err
			}
		} else if err := force(nl, had.Links, "0"); err != nil {
			return err
		}
		if !slices.Equal(now, had.Links) {
			if err := f.files.Write(file6, forced{boot, now}); err != nil {
				return err
			}
		}
		if err := guard(now); err != nil {
			return err
		}
		return force(nl, slices.Concat(now, bridges), "1")
	})
}

// StopIPv6 undoes SyncIPv6.
func (f Forwarding) StopIPv6(nl *netlink.Handle) error {
	return f.SyncIPv6(nl, nil, func([]int) error { return f.files.Remove(file6) })
}

// uplinks are those of had that still exist, and the host's links with a global address that don't
// forward yet.
func uplinks(nl *netlink.Handle, had []int) ([]int, error) {
	addrs, err := nl.AddrList(nil, unix.AF_INET6)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) { // the next call finds the rest
		return nil, fmt.Errorf("list addresses: %w", err)
	}
	all := slices.DeleteFunc(slices.Clone(had), func(index int) bool {
		_, err := nl.LinkByIndex(index)
		return links.NotFound(err)
	})
	for _, a := range addrs {
		if !a.IP.IsGlobalUnicast() {
			continue
		}
		if l, err := nl.LinkByIndex(a.LinkIndex); err == nil && l.Attrs().Group != links.Group && !namespace.IsOn(forceOf(l.Attrs().Name)) {
			all = append(all, a.LinkIndex)
		}
	}
	slices.Sort(all)
	return slices.Compact(all), nil
}

// force sets force_forwarding of those links that have it.
func force(nl *netlink.Handle, indexes []int, value string) error {
	for _, index := range indexes {
		l, err := nl.LinkByIndex(index)
		if err == nil {
			err = namespace.Sysctl(forceOf(l.Attrs().Name), value)
		}
		if err != nil && !links.NotFound(err) && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("forward IPv6: %w", err)
		}
	}
	return nil
}
