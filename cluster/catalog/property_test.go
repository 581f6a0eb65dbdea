package catalog

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// few are names so few that commands meet each other.
func few(prefix string) *rapid.Generator[string] {
	return rapid.Custom(func(t *rapid.T) string {
		return fmt.Sprint(prefix, rapid.IntRange(1, 4).Draw(t, prefix))
	})
}

// anyCommand draws commands of all kinds, sensible or not.
func anyCommand(t *rapid.T) Command {
	if rapid.IntRange(0, 9).Draw(t, "moves") == 0 {
		return anyOf(t, rapid.SampledFrom([]Kind{KindMoveContainer, KindCreateExtendedNetwork}).Draw(t, "kind"))
	}
	return anyOf(t, Kind(rapid.IntRange(1, int(KindLeaveNetwork)).Draw(t, "kind")))
}

func anyOf(t *rapid.T, kind Kind) Command {
	tags := rapid.MapOfN(few("k"), few("v"), 0, 2)
	id, node, name := few("c").Draw(t, "id"), few("n").Draw(t, "node"), few("x").Draw(t, "name")
	port := rapid.Custom(func(t *rapid.T) Port {
		return Port{HostPort: rapid.SampledFrom([]uint16{0, 80, 81}).Draw(t, "host"), ContainerPort: 80, Proto: "tcp"}
	})
	seq := rapid.Uint64Range(1, 9).Draw(t, "seq")
	state := rapid.SampledFrom([]ContainerState{"created", "running", "exited"})
	network := few("w")
	switch kind {
	case KindMoveContainer:
		return MoveContainer{ID: id, NodeID: node, Turn: seq % 2}
	case KindCreateNetwork:
		return CreateNetwork{Network: Network{ID: network.Draw(t, "network"), Name: name, Subnet: rapid.SampledFrom([]netip.Prefix{
			{}, netip.MustParsePrefix("10.1.1.0/29"), netip.MustParsePrefix("10.1.0.0/16"),
		}).Draw(t, "subnet")}}
	case KindCreateExtendedNetwork:
		six := Network{Subnet: netip.MustParsePrefix(few("fd0").Draw(t, "subnet6") + "::/126")}
		return CreateExtendedNetwork{anyOf(t, KindCreateNetwork).(CreateNetwork), &six}
	case KindRemoveNetwork:
		return RemoveNetwork{network.Draw(t, "network")}
	case KindJoinNetworks:
		return JoinNetworks{ContainerID: id, Now: seq%2 == 0, Networks: rapid.SliceOfN(rapid.Custom(func(t *rapid.T) Join {
			return Join{NetworkID: network.Draw(t, "network"), Address: rapid.SampledFrom([]netip.Addr{{}, netip.MustParseAddr("10.1.1.2"), netip.MustParseAddr("fd01::2")}).Draw(t, "address")}
		}), 0, 2).Draw(t, "joins")}
	case KindLeaveNetwork:
		return LeaveNetwork{ContainerID: id, NetworkID: network.Draw(t, "network")}
	case KindSetSettings:
		return SetSettings{Name: name, Subnet: DefaultSubnet}
	case KindSetSecret:
		return SetSecret{Secret: name}
	case KindTurnGossipKeys:
		return TurnGossipKeys{Use: GossipKey(name), Drop: GossipKey(few("x").Draw(t, "drop"))}
	case KindPutNode:
		return PutNode{Node{ID: node, Name: "host " + node, Tags: tags.Draw(t, "tags"), Format: Format()}}
	case KindAdmitNode:
		return AdmitNode{Node{ID: node, Name: "host " + node, Format: Format()}, name}
	case KindRemoveNode:
		return RemoveNode{node}
	case KindNodeTags:
		return NodeTags{ID: node, Set: tags.Draw(t, "tags"), Remove: []string{"k1"}}
	case KindSetNodeDown:
		return SetNodeDown{ID: node, Down: seq%2 == 0}
	case KindClaimContainer:
		return ClaimContainer{ID: id, Name: name, NodeID: node}
	case KindTakePorts:
		last := rapid.SampledFrom([]uint16{0, 82})
		return TakePorts{id, []PortRange{{port.Draw(t, "port"), last.Draw(t, "last")}, {port.Draw(t, "port"), last.Draw(t, "last")}}}
	case KindEndStart:
		return EndStart{id}
	case KindReleaseClaim:
		return ReleaseClaim{id}
	case KindPutContainers:
		return PutContainers{NodeID: node, Seq: seq, Full: seq%3 == 0, After: few("c").Draw(t, "after"), Gone: []string{few("c").Draw(t, "gone")}, Items: []Container{{
			ID: id, Name: name, State: state.Draw(t, "state"), Ports: rapid.SliceOfN(port, 0, 2).Draw(t, "ports"),
		}}}
	case KindRemoveContainer:
		return RemoveContainer{id}
	case KindRenameContainer:
		return RenameContainer{ID: id, Name: name}
	case KindContainerTags:
		return ContainerTags{ID: id, Set: tags.Draw(t, "tags")}
	case KindPutImages:
		return PutImages{NodeID: node, Seq: seq, Full: seq%2 == 0, Items: []Image{{Digest: name, Summary: ImageSummary{ID: name}}}, Gone: []string{"x1"}}
	case KindSetRef:
		return SetRef{Ref{name, id}}
	case KindSetPrivate:
		return SetPrivate{Private{Digest: name, ID: rapid.SampledFrom([]string{"", name, id}).Draw(t, "of"), Names: []string{few("x").Draw(t, "named")}, Nodes: []string{node}, Tags: []string{"k1=v1"}}}
	case KindDropPrivate:
		return DropPrivate{Digest: name}
	case KindReserveVolume:
		return ReserveVolume{Name: name}
	case KindClaimVolume:
		return ClaimVolume{Name: name, NodeID: node, By: id}
	case KindReleaseVolume:
		return ReleaseVolume{Name: name, NodeID: node, By: id, Asked: seq%2 == 0}
	case KindFreeVolume:
		return FreeVolume{Name: name, NodeID: node, Turn: seq}
	case KindPutVolumes:
		return PutVolumes{NodeID: node, Seq: seq, Full: seq%2 == 0, Items: []Volume{{Name: name}}, Gone: []string{few("x").Draw(t, "gone")}}
	default:
		return DropRef{Name: name, Digest: rapid.SampledFrom([]string{"", id}).Draw(t, "digest")}
	}
}

func dump(t require.TestingT, s *State) string {
	var b bytes.Buffer
	require.NoError(t, WriteSnapshot(&b, s.view()))
	return b.String()
}

// TestReplicasAgree: two replicas, one of which is now and then replaced by its own
// snapshot, come to the same state and the same answers.
func TestReplicasAgree(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		one, two := NewState(), NewState()
		for i := range uint64(rapid.IntRange(1, 40).Draw(t, "entries")) {
			var batch []Entry
			for range rapid.IntRange(1, 3).Draw(t, "batch") {
				e, err := thisFormat().entry(anyCommand(t), time.Unix(int64(i), 0), rapid.Uint64().Draw(t, "seed"))
				require.NoError(t, err)
				e.By = few("n").Draw(t, "by")
				batch = append(batch, e)
			}
			log := EncodeBatch(batch)
			checked := rapid.Bool().Draw(t, "checked")
			var answers []string
			for _, s := range []*State{one, two} {
				read, err := DecodeBatch(log)
				require.NoError(t, err)
				for j := range read {
					read[j].local = !checked
				}
				out, err := s.Apply(i+1, read)
				require.NoError(t, err)
				said := ""
				for _, o := range out {
					result, err := json.Marshal(o.Result)
					require.NoError(t, err)
					said += fmt.Sprintln(string(result), o.Err)
				}
				answers = append(answers, said)
			}
			require.Equal(t, answers[0], answers[1])
			if rapid.Bool().Draw(t, "snapshot") {
				db, index, err := readSnapshot(bytes.NewReader([]byte(dump(t, two))), thisFormat())
				require.NoError(t, err)
				two.reset(db, index)
			}
			require.Equal(t, dump(t, one), dump(t, two))
			consistent(t, one)
		}
	})
}

// TestPortsHaveOneContainer: whatever containers start, end and go, also without a claim.
func TestPortsHaveOneContainer(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := NewState()
		for i := range uint64(60) {
			c := anyOf(t, rapid.SampledFrom([]Kind{
				KindPutNode, KindClaimContainer, KindTakePorts, KindEndStart, KindPutContainers, KindRemoveContainer,
			}).Draw(t, "kind"))
			if r, ok := c.(PutContainers); ok {
				r.Seq = i + 1
				c = r
			}
			_, _ = s.Propose(context.Background(), c) // many make no sense
			consistent(t, s)
		}
	})
}

// consistent checks what must hold at every moment.
func consistent(t *rapid.T, s *State) {
	v := s.view()
	fresh := &view{format: v.format, db: v.db, index: v.index} // takes nothing over from earlier ones
	require.Equal(t, fresh.Nodes(), v.Nodes())
	require.Equal(t, fresh.Containers(), v.Containers())
	require.Equal(t, fresh.Images(), v.Images())
	names := map[string]string{}
	nodes := map[string]bool{}
	subnets := map[string]string{}
	for _, n := range v.Nodes() {
		nodes[n.ID] = true
		require.Empty(t, subnets[n.Subnet.String()], "a slice has two nodes")
		subnets[n.Subnet.String()] = n.ID
	}
	for _, x := range v.Volumes() {
		require.True(t, x.NodeID == "" || nodes[x.NodeID], "volume %s is on no node", x.Name)
	}
	passing := map[string]bool{}
	for _, p := range v.Private() {
		for _, n := range p.Nodes {
			require.True(t, nodes[n], "image %s is private to a node that is gone", p.Digest)
		}
		for _, n := range p.Names {
			require.False(t, passing[n], "name %s is in two records", n)
			passing[n] = true
		}
	}
	for _, c := range v.Containers() {
		require.Empty(t, names[c.Name], "name %s has two containers", c.Name)
		names[c.Name] = c.ID
		require.True(t, nodes[c.NodeID], "container %s is on no node", c.ID)
		found, err := v.Container(c.Name)
		require.NoError(t, err)
		require.Equal(t, c.ID, found.ID)
	}
	consistentNetworks(t, v)
	consistentIPv6(t, v)
	taken := map[string]string{}
	for _, p := range portClaims.all(v.db.Txn(false)) {
		k := portPrefix(p.Port.Proto, p.Port.HostPort)
		require.Contains(t, []string{"", p.ContainerID}, taken[k], "port %s has two containers", k)
		taken[k] = p.ContainerID
		_, err := v.Container(p.ContainerID)
		require.NoError(t, err, "a port is claimed by nobody")
	}
	for _, c := range v.Containers() {
		for _, p := range c.Ports {
			if Live(c.State) && !c.Denied && p.HostPort != 0 {
				require.Equal(t, c.ID, taken[portPrefix(p.Proto, p.HostPort)], "container %s runs with a port that isn't its own", c.ID)
			}
		}
	}
}

func consistentNetworks(t *rapid.T, v *view) {
	all := map[string]Network{}
	for _, n := range Networks(v) {
		for _, o := range all {
			require.False(t, o.Subnet.Overlaps(n.Subnet), "%s and %s overlap", o.Subnet, n.Subnet)
			require.NotEqual(t, o.VNI, n.VNI)
			require.NotEqual(t, o.Name, n.Name)
		}
		all[n.ID] = n
	}
	has := map[netip.Addr]string{}
	for _, a := range Attachments(v) {
		_, err := v.Container(a.ContainerID)
		require.NoError(t, err, "nobody is in network %s", a.NetworkID)
		require.Contains(t, all, a.NetworkID)
		if a.Address.IsValid() {
			require.Empty(t, has[a.Address], "address %s has two containers", a.Address)
			require.True(t, all[a.NetworkID].Subnet.Contains(a.Address))
			require.NotEqual(t, all[a.NetworkID].Gateway, a.Address)
			has[a.Address] = a.ContainerID
		}
	}
}

// TestAddressesHaveOneContainer: whatever containers join, leave, move and go.
func TestAddressesHaveOneContainer(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := NewState()
		for range 80 {
			_, _ = s.Propose(context.Background(), anyOf(t, rapid.SampledFrom([]Kind{ // many make no sense
				KindJoinNetworks, KindPutNode, KindClaimContainer, KindCreateExtendedNetwork,
				KindLeaveNetwork, KindMoveContainer, KindRemoveContainer, KindRemoveNetwork,
			}).Draw(t, "kind")))
			consistentIPv6(t, s.view())
		}
	})
}

// consistentIPv6 checks that IPv6 records come and go with those of IPv4.
func consistentIPv6(t *rapid.T, v *view) {
	six, txn := Networks6(v), v.db.Txn(false)
	for id := range six {
		_, ok := networks.get(txn, id)
		require.True(t, ok, "network %s is gone", id)
	}
	has := map[netip.Addr]bool{}
	for _, a := range Attachments6(v) {
		twin, ok := attachments.get(txn, a.NetworkID+a.ContainerID)
		require.True(t, ok)
		require.Equal(t, twin.NodeID, a.NodeID)
		if n := six[a.NetworkID]; a.Address.IsValid() {
			require.True(t, !has[a.Address] && n.Subnet.Contains(a.Address) && a.Address != n.Gateway, "address %s", a.Address)
			has[a.Address] = true
		}
	}
}
