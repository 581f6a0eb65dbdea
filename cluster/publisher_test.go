package cluster

import (
	"bytes"
	"context"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/moby/moby/api/types/container"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/apitest"
	"github.com/shoal-engine/shoal/cluster/catalog"
)

// slowStore loses the answer to a report, which takes effect only when the next comes.
type slowStore struct {
	*catalog.State
	lose bool
	held catalog.Command
}

func (s *slowStore) Propose(ctx context.Context, c catalog.Command) (catalog.Result, error) {
	if _, report := c.(catalog.PutContainers); report && s.lose {
		s.lose, s.held = false, c
		return catalog.Result{}, catalog.ErrNoLeader
	}
	if s.held != nil {
		if _, err := s.State.Propose(ctx, s.held); err != nil {
			return catalog.Result{}, err
		}
		s.held = nil
	}
	return s.State.Propose(ctx, c)
}

// TestReportOvertakenByItself: a report whose number went to an older one, whose answer
// was lost, is not taken for said.
func TestReportOvertakenByItself(t *testing.T) {
	fake, s, p := reporting(t)
	require.NoError(t, p.publish(t.Context(), marks{all: true}))

	made, err := fake.CreateContainer(t.Context(), api.CreateOptions{Name: "x1", Config: &container.Config{Image: "busybox", Cmd: []string{"sleep", "1000"}}})
	require.NoError(t, err)
	news := marks{containers: map[string]bool{made.ID: true}}
	s.lose = true
	require.ErrorIs(t, p.publish(t.Context(), news), catalog.ErrNoLeader)
	require.NoError(t, fake.StartContainer(t.Context(), made.ID, api.StartOptions{}))
	require.NoError(t, p.publish(t.Context(), news))
	c, err := s.View().Container("x1")
	require.NoError(t, err)
	require.Equal(t, catalog.StateRunning, c.State)
}

// reporting is a node with an image and what reports it to a catalog.
func reporting(t *testing.T) (*apitest.Fake, *slowStore, *Publisher) {
	fake := apitest.NewFake("a", 1)
	t.Cleanup(func() { require.NoError(t, fake.Close()) })
	progress, err := fake.LoadImages(t.Context(), bytes.NewReader(apitest.Busybox(t)), api.LoadOptions{})
	require.NoError(t, err)
	for _, err := range api.All(progress) {
		require.NoError(t, err)
	}
	s := &slowStore{State: catalog.NewState()}
	_, err = s.Propose(t.Context(), catalog.PutNode{Node: catalog.Node{ID: "a", Name: "a"}})
	require.NoError(t, err)
	return fake, s, NewPublisher("a", fake, s, slog.New(slog.DiscardHandler))
}

// TestShownOutlivesAFailedReport: who waits for a change to be known hears of the next try.
func TestShownOutlivesAFailedReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, s, p := reporting(t)
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go func() { assert.NoError(t, p.Run(ctx)) }()
		synctest.Wait()
		made, err := fake.CreateContainer(t.Context(), api.CreateOptions{Name: "x1", Config: &container.Config{Image: "busybox", Cmd: []string{"sleep", "1000"}}})
		require.NoError(t, err)
		require.NotZero(t, p.Shown(t.Context(), made.ID))
		synctest.Wait()
		s.lose = true
		require.NoError(t, fake.StartContainer(t.Context(), made.ID, api.StartOptions{}))
		require.NotZero(t, p.Shown(t.Context(), made.ID))
		c, err := s.View().Container("x1")
		require.NoError(t, err)
		require.Equal(t, catalog.StateRunning, c.State)
	})
}

// TestContainerThatCameAndWent: one that was made and removed while nothing could be
// reported doesn't leave its claim.
func TestContainerThatCameAndWent(t *testing.T) {
	_, s, p := reporting(t)
	require.NoError(t, p.publish(t.Context(), marks{all: true}))
	_, err := s.Propose(t.Context(), catalog.ClaimContainer{ID: "c1", Name: "x1", NodeID: "a"})
	require.NoError(t, err)
	require.NoError(t, p.publish(t.Context(), marks{all: true, containers: map[string]bool{"c1": false}}))
	require.Len(t, s.View().Containers(), 1, "it is yet to come")
	require.NoError(t, p.publish(t.Context(), marks{all: true, containers: map[string]bool{"c1": true}}))
	require.Empty(t, s.View().Containers())
}
