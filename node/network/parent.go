package network

import (
	"cmp"
	"errors"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/node/network/links"
)

// ParentOf reads the options of a macvlan or ipvlan network.
func ParentOf(driver string, options map[string]string) *links.Parent {
	return &links.Parent{Driver: driver, Mode: options[driver+"_mode"], Link: options["parent"]}
}

// CheckParent says why this host can't have a macvlan or ipvlan network. It tries to make a link.
func (h *Host) CheckParent(driver string, options map[string]string) error {
	if _, encrypted := options["encrypted"]; encrypted || cmp.Or(options["ipvlan_flag"], "bridge") != "bridge" {
		return api.NotImplemented("%s networks support neither the option encrypted nor ipvlan_flag", driver)
	}
	if err := h.Degraded(); err != nil {
		return err
	}
	netns, err := h.pool.Bare()
	if err != nil {
		return err
	}
	defer h.pool.Settle()
	path := h.pool.Path(netns)
	err = ParentOf(driver, options).Add(h.nl, path, links.Inside, links.Plug{})
	h.warn("a namespace stays", errors.Join(links.DeleteChild(path, links.Inside), h.pool.Dissolve(netns)))
	return err
}

// plugOnParent gives a container a link in a macvlan or ipvlan network.
func (c *containers) plugOnParent(to spot, rec *record) error {
	e, netns := to.endpoint(), c.pool.Path(rec.Netns)
	e.Parent, e.Inside = to.parent.Link, rec.freeLink()
	if err := to.parent.Add(c.nl, netns, e.Inside, to.Plug); err != nil {
		return err
	}
	to.Route = !to.internal
	mac, err := links.ConnectChild(netns, e.Inside, to.Plug)
	if err != nil {
		return api.Internal("make container network: %w", errors.Join(err, c.unplug(*rec, e)))
	}
	e.MAC = mac.String()
	rec.Endpoints = append(rec.Endpoints, e)
	return nil
}
