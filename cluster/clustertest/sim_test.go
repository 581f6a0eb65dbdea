package clustertest_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/moby/moby/api/types/container"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/cluster/clustertest"
	"github.com/shoal-engine/shoal/cluster/clustertest/history"
)

const (
	// simVoters nodes vote. Two of five seeds have simMore others.
	simVoters = 5
	simMore   = 2
	// simFaults is how many faults a seed brings.
	simFaults = 8
	// simSeeds keeps the seeds that found something, one in a line.
	simSeeds = "testdata/seeds.txt"
)

// TestSimulation breaks whole clusters while clients use them, and checks what those were
// told. SIM_SEEDS is how many new seeds are tried after those that once found something;
// SIM_SEED replays one. A seed means the same faults and wishes, but the order in which
// goroutines run is still chance: one that found something may have to be replayed often.
func TestSimulation(t *testing.T) {
	for _, seed := range simPlan(t) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			s := &sim{seed: seed, size: simVoters, random: rand.New(rand.NewPCG(seed, 0))}
			if seed%5 > 2 {
				s.size += simMore
			}
			dir := simDir(t)
			synctest.Test(t, func(t *testing.T) { s.run(t, dir) })
			found, unsure := history.Check(s.ops, s.losses, s.end, s.at)
			if s.found = append(s.found, found...); len(s.found) > 0 {
				keepSeed(t, seed, s.found[0])
				t.Errorf("SIM_SEED=%d replays it:\n%s\n%s", seed, strings.Join(s.told, "\n"), strings.Join(s.found, "\n"))
			}
			t.Logf("%d operations; not checked for too many unclear ones: %v", len(s.ops), unsure)
		})
	}
}

// simDir is for what nodes keep. Only the agents end, not the machine, so it may be in
// memory: nobody waits for a disk then.
func simDir(t *testing.T) string {
	dir, err := os.MkdirTemp("/dev/shm", "shoal-sim-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(dir)) })
	return dir
}

// simPlan are the seeds to try.
func simPlan(t *testing.T) []uint64 {
	number := func(name, text string) uint64 {
		n, err := strconv.ParseUint(text, 10, 64)
		require.NoError(t, err, name)
		return n
	}
	if s := os.Getenv("SIM_SEED"); s != "" {
		return []uint64{number("SIM_SEED", s)}
	}
	f, err := os.Open(simSeeds)
	require.NoError(t, err)
	defer f.Close()
	var seeds []uint64
	for lines := bufio.NewScanner(f); lines.Scan(); {
		if text, _, _ := strings.Cut(lines.Text(), "#"); strings.TrimSpace(text) != "" {
			seeds = append(seeds, number(simSeeds, strings.TrimSpace(text)))
		}
	}
	more := uint64(2)
	if s := os.Getenv("SIM_SEEDS"); s != "" {
		more = number("SIM_SEEDS", s)
	}
	for range more {
		seeds = append(seeds, rand.Uint64N(1e9))
	}
	return seeds
}

var seedFile sync.Mutex

// keepSeed has a seed tried first from now on.
func keepSeed(t *testing.T, seed uint64, what string) {
	seedFile.Lock()
	defer seedFile.Unlock()
	kept, err := os.ReadFile(simSeeds)
	require.NoError(t, err)
	if os.Getenv("SIM_SEED") != "" || strings.Contains("\n"+string(kept), fmt.Sprintf("\n%d #", seed)) {
		return
	}
	what, _, _ = strings.Cut(what, "\n")
	require.NoError(t, os.WriteFile(simSeeds, fmt.Appendf(kept, "%d # %s\n", seed, what), 0o644))
}

// sim is one simulated cluster. Nodes have numbers from 1 on.
type sim struct {
	seed   uint64
	size   int // how many nodes there are
	random *rand.Rand
	l      *clustertest.Lab
	h      *history.History

	mu    sync.Mutex
	nodes []*clustertest.Node // nil while nobody may ask there

	ids    []string // a node that got a new disk has a new one
	told   []string // what was done
	ops    []history.Op
	losses []history.Loss
	end    []history.Container
	at     time.Duration
	found  []string
}

func (s *sim) run(t *testing.T, dir string) {
	s.l = clustertest.New(t, dir)
	defer func() {
		s.l.Close()
		<-time.After(time.Minute) // gossip's last probes
	}()
	s.ids, s.nodes = []string{""}, make([]*clustertest.Node, 1)
	for i := range s.size {
		s.ids = append(s.ids, strconv.Itoa(i+1))
	}
	s.nodes = append(s.nodes, s.l.Form(t.Context(), s.ids[1:]...)...)
	load(t, s.nodes[1].Engine())
	s.h = history.New()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	clients.Go(func() { s.driver().Run(ctx) })
	for range simFaults {
		<-time.After(time.Duration(s.random.IntN(3000)) * time.Millisecond)
		s.fault(t)
	}
	stop()
	clients.Wait()
	s.look(t)
}

func (s *sim) driver() *history.Driver {
	return &history.Driver{
		History: s.h, Seed: s.seed, Nodes: s.size, Rest: time.Second,
		NodeName: func(n int) string {
			s.mu.Lock()
			defer s.mu.Unlock()
			return "node-" + s.ids[n]
		},
		Engine: func(n int) api.Engine {
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.nodes[n] == nil {
				return nil
			}
			return s.nodes[n].Engine()
		},
	}
}

// look waits until all agree and keeps what there is.
func (s *sim) look(t *testing.T) {
	f := &history.Final{Ops: s.h.Ops(), Seed: s.seed, Whole: make([]api.Engine, 1), Own: make([]api.Engine, 1)}
	for _, n := range s.nodes[1:] {
		f.Whole, f.Own = append(f.Whole, n.Engine()), append(f.Own, n.Host)
	}
	_, _, s.found = f.Settle(t.Context())
	s.ops, s.losses, s.end, s.at = f.Ops, s.h.Losses(), f.Containers(), s.h.Now()
	s.found = append(s.found, f.Again(t.Context())...)
}

func (s *sim) say(format string, args ...any) {
	s.told = append(s.told, fmt.Sprintf("%8.3f %s", s.h.Now().Seconds(), fmt.Sprintf(format, args...)))
}

// fault breaks something for a while, often several things at once, and makes it whole.
func (s *sim) fault(t *testing.T) {
	order := s.random.Perm(s.size)
	cut, down := s.random.IntN(s.size), s.random.IntN(3)
	hold := time.Duration(s.random.IntN(15000)) * time.Millisecond
	for i := range order {
		order[i]++
	}
	if s.random.IntN(3) == 0 {
		s.jump(order[0])
	}
	if s.random.IntN(4) > 0 {
		s.say("cut %v off from %v", order[:cut], order[cut:])
		var group []string
		for _, n := range order[:cut] {
			group = append(group, s.ids[n])
		}
		s.l.Partition(group)
		<-time.After(time.Duration(s.random.IntN(3000)) * time.Millisecond)
	}
	s.random.Shuffle(len(order), func(i, j int) { order[i], order[j] = order[j], order[i] })
	for _, n := range order[:down] {
		s.crash(n)
	}
	<-time.After(hold)
	s.l.Heal()
	s.say("healed")
	for i, n := range order[:down] {
		s.back(t, n, i == 0)
	}
	s.settle(t)
}

// jump sets a node's clock.
func (s *sim) jump(n int) {
	by := time.Duration(s.random.IntN(7200)-3600) * time.Second
	s.say("the clock of %d is off by %v", n, by)
	s.l.SetClock(s.ids[n], by)
}

// crash ends an agent without a farewell.
func (s *sim) crash(n int) {
	s.say("crash %d", n)
	s.set(n, nil)
	s.l.Crash(s.ids[n])
}

func (s *sim) set(n int, node *clustertest.Node) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nodes[n] = node
}

// back starts a node that crashed, as it was or, if it may, with a loss.
func (s *sim) back(t *testing.T, n int, mayLose bool) {
	kind := s.random.IntN(7)
	switch {
	case kind == 0 && mayLose:
		s.replace(t, n)
	case kind == 1 && mayLose:
		s.rejoin(t, n)
	case kind == 3 && mayLose:
		s.say("start %d without its log", n)
		s.l.LoseCatalog(s.ids[n])
		s.set(n, s.start(t, n))
	case kind == 2:
		s.reboot(t, n)
	default:
		s.say("start %d", n)
		s.set(n, s.start(t, n))
	}
}

// start waits until a node is a member again. An agent doesn't serve clients before.
func (s *sim) start(t *testing.T, n int) *clustertest.Node {
	node := s.l.Start(s.ids[n])
	s.insist(t, "enter", func(context.Context) error {
		if !node.Member() {
			return errors.New("it isn't a member yet")
		}
		return nil
	})
	synctest.Wait() // clients are served by the cluster
	return node
}

// reboot ends a node's containers before its agent starts.
func (s *sim) reboot(t *testing.T, n int) {
	s.say("reboot %d", n)
	began := s.h.Now()
	host := s.l.Hosts.Host(s.ids[n], 0)
	cs, err := host.ListContainers(t.Context(), api.ListOptions{})
	require.NoError(t, err)
	for _, c := range cs {
		if c.State == container.StateRunning {
			require.NoError(t, host.StopContainer(t.Context(), c.ID, api.StopOptions{Timeout: new(int)}))
		}
	}
	s.set(n, s.start(t, n))
	s.h.Lose(history.Loss{Node: n, Kind: history.Ended, Start: began, End: s.h.Now()})
}

// settle waits until as many nodes vote again as may: a cluster survives the loss of a minority
// of its logs at a time.
func (s *sim) settle(t *testing.T) {
	s.insist(t, "settle", func(context.Context) error {
		for _, n := range s.nodes[1:] {
			if len(voters(n.Reader().View())) < simVoters {
				return fmt.Errorf("node %s knows only these voters: %v", n.ID, voters(n.Reader().View()))
			}
		}
		return nil
	})
}

// replace removes a node that has lost its disk, and has an empty one join under its number.
func (s *sim) replace(t *testing.T, n int) {
	s.say("replace %d", n)
	began, old := s.h.Now(), s.ids[n]
	s.insist(t, "remove "+old, func(ctx context.Context) error { return s.other(n).RemoveNode(ctx, old, true) })
	fresh := s.l.Start(old + "x")
	s.join(t, n, fresh)
	load(t, fresh.Host) // the lost disk may have had the only copy
	s.mu.Lock()
	s.ids[n] = fresh.ID
	s.mu.Unlock()
	s.h.Lose(history.Loss{Node: n, Kind: history.Wiped, Start: began, End: s.h.Now()})
	s.set(n, fresh)
}

// rejoin takes a node out of the cluster with its containers, and back in.
func (s *sim) rejoin(t *testing.T, n int) {
	s.say("rejoin %d", n)
	node := s.start(t, n)
	began := s.h.Now()
	s.insist(t, "leave", node.Leave)
	s.join(t, n, node)
	s.h.Lose(history.Loss{Node: n, Kind: history.Rejoined, Start: began, End: s.h.Now()})
	s.set(n, node)
}

// join brings a node into the cluster.
func (s *sim) join(t *testing.T, n int, node *clustertest.Node) {
	s.insist(t, "join", func(ctx context.Context) error {
		token, err := s.other(n).Token(ctx)
		if err != nil {
			return err
		}
		return node.Join(ctx, token)
	})
}

// other is another node than n that runs.
func (s *sim) other(n int) *clustertest.Node {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range s.size {
		if o := s.nodes[(n+i)%s.size+1]; o != nil && (n+i)%s.size+1 != n {
			return o
		}
	}
	return nil
}

// insist tries until something works, within a minute.
func (s *sim) insist(t *testing.T, what string, do func(context.Context) error) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for {
		err := do(ctx)
		if err == nil {
			return
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			t.Fatalf("%s\n%s: %v", strings.Join(s.told, "\n"), what, err)
		}
	}
}
