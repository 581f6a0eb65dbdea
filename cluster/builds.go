package cluster

import (
	"math/rand/v2"
	"slices"

	"github.com/shoal-engine/shoal/scheduler"
)

// maxBuildNodes bounds how many nodes are asked whether they have room for a build.
const maxBuildNodes = 8

// BuildNodes lists the IDs of nodes that may run a build, the best first. Rules are written as
// in a container's environment. Outside a cluster the list is empty.
func (c *Cluster) BuildNodes(rules []string) ([]string, error) {
	parsed, _, err := scheduler.ParseEnv(rules)
	r, member := c.Engine().(*Router)
	if err != nil || !member {
		return nil, err
	}
	return buildNodes(r.schedule(c.Reader().View()), r.self, parsed)
}

func buildNodes(v scheduler.View, self string, rules []scheduler.Rule) ([]string, error) {
	request := scheduler.Request{Rules: rules}
	for i, n := range v.Nodes {
		if n.ID != self {
			continue
		}
		v.Nodes[i].Running = -1 // the asked node wins, however many containers it has
		if len(rules) == 0 {
			request.Platform.Architecture = n.Arch // another one would make another image
		}
	}
	random := rand.New(rand.NewPCG(0, 0)) // ties end the same way each time: cache mounts stay warm
	var ids []string
	for len(ids) < maxBuildNodes {
		d, err := scheduler.Place(v, request, random)
		if err != nil && len(ids) == 0 && len(rules) > 0 {
			return nil, err
		}
		if err != nil {
			break
		}
		ids = append(ids, d.NodeID)
		v.Nodes = slices.DeleteFunc(v.Nodes, func(n scheduler.NodeInfo) bool { return n.ID == d.NodeID })
	}
	return ids, nil
}
