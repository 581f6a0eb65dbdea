package cluster

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/scheduler"
)

func TestBuildNodes(t *testing.T) {
	for rule, want := range map[string][]string{
		"":                       {"self", "idle", "busy"},
		"constraint:node==arm":   {"arm"},
		"constraint:node!=self":  {"idle", "arm", "busy"},
		"constraint:node==~busy": {"busy", "self", "idle", "arm"},
		"constraint:node==down":  nil,
	} {
		rules, _, err := scheduler.ParseEnv([]string{rule})
		require.NoError(t, err)
		got, err := buildNodes(scheduler.View{Nodes: []scheduler.NodeInfo{
			{ID: "arm", Name: "arm", Arch: "arm64", Running: 1, Reachable: true},
			{ID: "busy", Name: "busy", Arch: "amd64", Running: 5, Reachable: true},
			{ID: "down", Name: "down", Arch: "amd64"},
			{ID: "idle", Name: "idle", Arch: "amd64", Reachable: true},
			{ID: "self", Name: "self", Arch: "amd64", Running: 9, Reachable: true},
		}}, "self", rules)
		require.Equal(t, want, got, rule)
		require.Equal(t, want == nil, err != nil, rule)
	}
}
