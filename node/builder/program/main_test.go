package main

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	controlapi "github.com/moby/buildkit/api/services/control"
	gatewayapi "github.com/moby/buildkit/frontend/gateway/pb"
	"github.com/stretchr/testify/require"
)

func TestEndsWhenIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, end := context.WithCancel(t.Context())
		i, start := newIdle(idleAfter, end), time.Now()
		i.count(1)
		time.AfterFunc(time.Hour, func() { i.count(-1) })
		<-ctx.Done()
		require.Equal(t, time.Hour+idleAfter, time.Since(start))
	})
}

func TestCallsWaitForTheirRoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rs := routes{byRef: map[string]*route{}}
		time.AfterFunc(time.Second, func() {
			r, end := rs.begin("slow")
			defer end()
			time.Sleep(2 * solveWithin) // fake time
			r.err = errElsewhere
			close(r.decided)
		})
		_, err := rs.find(t.Context(), "slow")
		require.ErrorIs(t, err, errElsewhere)
		to, err := rs.find(t.Context(), "unknown")
		require.NoError(t, err)
		require.Nil(t, to)
		time.Sleep(routeLinger) // fake time
		rs.mu.Lock()
		defer rs.mu.Unlock()
		require.Empty(t, rs.byRef)
	})
}

func TestBuildsThatLookAlike(t *testing.T) {
	key := func(name, k, v string) string {
		return describe(&controlapi.SolveRequest{FrontendAttrs: map[string]string{k: v}, ExporterAttrsDeprecated: map[string]string{"name": name}}).Key
	}
	require.Equal(t, key("web:1", "vcs:source", "a"), key("web:2", "vcs:source", "b"))
	require.NotEqual(t, key("web", "", ""), key("db", "", ""))
	require.NotEqual(t, key("web", "", ""), key("web", "build-arg:constraint:node", "=a"))
	require.Empty(t, key("", "", ""))
}

func TestPingNeedsNoRoute(t *testing.T) {
	pong, err := (&builder{}).call(t.Context(), &gatewayapi.PingRequest{}, nil, nil)
	require.NoError(t, err)
	require.NotEmpty(t, pong.(*gatewayapi.PongResponse).LLBCaps)
}
