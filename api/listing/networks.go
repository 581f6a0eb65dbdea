package listing

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/network"

	"github.com/shoal-engine/shoal/api"
)

// predefined are the networks every engine has.
var predefined = []string{"bridge", "host", "none"}

// Networks is what "docker network ls" shows of all, ordered as given. all itself
// is left untouched. Their containers are left out, as Docker does.
func Networks(all []network.Inspect, f api.Filters) ([]network.Inspect, error) {
	if err := f.Only("dangling", "driver", "id", "label", "name", "scope", "type"); err != nil {
		return nil, err
	}
	dangling, err := boolFilter(f, "dangling")
	if err != nil {
		return nil, err
	}
	for _, v := range f["type"] {
		if v != "builtin" && v != "custom" {
			return nil, api.InvalidArgument("invalid filter: 'type'='%s'", v)
		}
	}
	found := []network.Inspect{}
	for _, n := range all {
		builtin := IsPredefined(n.Name)
		kind := "custom"
		if builtin {
			kind = "builtin"
		}
		used := len(n.Containers) > 0 || len(n.Services) > 0
		if f.MatchFunc("name", func(v string) bool { return strings.Contains(n.Name, v) }) &&
			f.MatchFunc("id", func(v string) bool { return strings.HasPrefix(n.ID, v) }) &&
			f.Match("driver", n.Driver) && f.Match("scope", n.Scope) && f.Match("type", kind) &&
			f.MatchLabels("label", n.Labels) &&
			(dangling == nil || *dangling == (!builtin && !used)) {
			n.Containers = map[string]network.EndpointResource{}
			found = append(found, n)
		}
	}
	return found, nil
}

// IsPredefined says whether every engine has the network of that name.
func IsPredefined(name string) bool { return slices.Contains(predefined, name) }

// PredefinedNetwork is Docker's refusal to remove such a network.
func PredefinedNetwork(name string) error {
	return api.Errorf(errdefs.ErrPermissionDenied, "%s is a pre-defined network and cannot be removed", name)
}

// CheckNetwork refuses a network that no engine of ours can make.
func CheckNetwork(o network.CreateRequest) error {
	switch {
	case strings.TrimSpace(o.Name) == "":
		return api.InvalidArgument("network name cannot be empty")
	case IsPredefined(o.Name) || o.Name == network.NetworkDefault:
		return api.Errorf(errdefs.ErrPermissionDenied, "operation is not permitted on predefined %s network", o.Name)
	case !slices.Contains([]string{"", "default", "bridge", "overlay", "macvlan", "ipvlan"}, o.Driver):
		return api.NotFound(`could not find plugin %s in v1 plugin registry: plugin "%s" not found`, o.Driver, o.Driver)
	case o.EnableIPv4 != nil && !*o.EnableIPv4:
		return api.NotImplemented("networks without IPv4 are not supported yet")
	case o.ConfigOnly || o.ConfigFrom != nil && o.ConfigFrom.Network != "" || o.Ingress:
		return api.NotImplemented("config-only and ingress networks are not supported yet")
	case o.IPAM != nil && o.IPAM.Driver != "" && o.IPAM.Driver != "default":
		return api.NotImplemented("IPAM plugins are not supported yet")
	}
	_, v6, err := Subnets(o)
	if err != nil {
		return err
	}
	if _, err := MTU(o.Options, v6 != nil); err != nil {
		return err
	}
	return checkProtection(o.Options)
}

// Subnets is what a request says of a network's addresses. v6 is nil unless it enables IPv6: as with
// Docker, an IPv6 subnet alone doesn't.
func Subnets(o network.CreateRequest) (v4 network.IPAMConfig, v6 *network.IPAMConfig, err error) {
	asked := map[bool]network.IPAMConfig{}
	for _, c := range cmp.Or(o.IPAM, &network.IPAM{}).Config {
		six := cmp.Or(c.Subnet.Addr(), c.IPRange.Addr(), c.Gateway).Is6()
		if _, twice := asked[six]; twice {
			return v4, nil, api.NotImplemented("several subnets of one IP version in a network are not supported yet")
		}
		if len(c.AuxAddress) > 0 {
			return v4, nil, api.NotImplemented("auxiliary addresses are not supported yet: keep containers off them with --ip-range")
		}
		asked[six] = c
	}
	if c := asked[true]; o.EnableIPv6 != nil && *o.EnableIPv6 {
		v6 = &c
	}
	return asked[false], v6, nil
}

// MTU is the limit that a network's options set for packets, in bytes; 0 if they set none.
func MTU(options map[string]string, ipv6 bool) (int, error) {
	const key = "com.docker.network.driver.mtu"
	least := uint64(68)
	if ipv6 {
		least = 1280
	}
	mtu, err := strconv.ParseUint(cmp.Or(options[key], "0"), 10, 16)
	if err != nil || mtu != 0 && mtu < least {
		return 0, api.InvalidArgument("invalid %s %.20q: use a number from %d to 65535", key, options[key], least)
	}
	return int(mtu), nil
}

// checkProtection refuses options that whoever asks for them relies on. Others change little.
func checkProtection(options map[string]string) error {
	const bridge = "com.docker.network.bridge."
	bound, _ := netip.ParseAddr(options[bridge+"host_binding_ipv4"])
	switch {
	case options[bridge+"enable_icc"] == "false":
		return api.NotImplemented("networks without traffic between containers are not supported yet")
	case bound.IsValid() && !bound.IsUnspecified():
		return api.NotImplemented("an address for all published ports of a network is not supported yet: say it with each port, as in -p %s:80:80", bound)
	case !slices.Contains([]string{"", "nat"}, options[bridge+"gateway_mode_ipv4"]), !slices.Contains([]string{"", "nat"}, options[bridge+"gateway_mode_ipv6"]):
		return api.NotImplemented("other gateway modes than nat are not supported yet")
	}
	return nil
}

// PrunableNetworks are the user-defined ones that a prune with these filters removes.
func PrunableNetworks(all []network.Inspect, f api.Filters, now time.Time) ([]network.Inspect, error) {
	if err := f.Only("label", "label!", "until"); err != nil {
		return nil, err
	}
	until, err := untilFilter(f, now)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(all), func(n network.Inspect) bool {
		return IsPredefined(n.Name) || len(n.Containers) > 0 || !matchLabels(f, n.Labels) || !until.IsZero() && n.Created.After(until)
	}), nil
}

// FindNetwork finds by ID, name, or unambiguous prefix of an ID.
func FindNetwork(all []network.Inspect, ref string) (network.Inspect, error) {
	for _, is := range []func(network.Inspect) bool{
		func(n network.Inspect) bool { return n.ID == ref },
		func(n network.Inspect) bool { return n.Name == ref },
	} {
		if i := slices.IndexFunc(all, is); i >= 0 {
			return all[i], nil
		}
	}
	var found []network.Inspect
	for _, n := range all {
		if ref != "" && strings.HasPrefix(n.ID, ref) {
			found = append(found, n)
		}
	}
	switch len(found) {
	case 0:
		return network.Inspect{}, api.NotFound("network %s not found", ref)
	case 1:
		return found[0], nil
	}
	return network.Inspect{}, api.InvalidArgument("network %s is ambiguous (%d matches found based on ID prefix)", ref, len(found))
}
