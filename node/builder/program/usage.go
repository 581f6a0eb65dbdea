package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	controlapi "github.com/moby/buildkit/api/services/control"
	"github.com/moby/moby/api/types/build"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/shoal-engine/shoal/api"
	"github.com/shoal-engine/shoal/api/listing"
)

// aloneHeader marks requests that concern this host only.
const aloneHeader = "Shoal-Alone"

type aloneKey struct{}

// withAlone remembers for the calls of a connection whether they concern this host only.
func withAlone(r *http.Request) context.Context {
	return context.WithValue(r.Context(), aloneKey{}, r.Header.Get(aloneHeader) != "")
}

func alone(ctx context.Context) bool {
	only, _ := ctx.Value(aloneKey{}).(bool)
	return only || len(metadata.ValueFromIncomingContext(ctx, aloneHeader)) > 0
}

// records asks all other hosts for their part of a cache's usage, or of what is pruned.
func (c *cluster) records(ctx context.Context, what string, request proto.Message) []*controlapi.UsageRecord {
	body, err := proto.Marshal(request)
	if err != nil {
		log.Println("ask other hosts:", err)
		return nil
	}
	var mu sync.Mutex
	var all []*controlapi.UsageRecord
	err = c.each(ctx, func(node string) error {
		raw, _, err := c.get(ctx, http.MethodPost, "nodes/"+node+"/"+what, nil, body)
		if err != nil {
			return err
		}
		var part controlapi.DiskUsageResponse
		if err := proto.Unmarshal(raw, &part); err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		all = append(all, part.Record...)
		return nil
	})
	if err != nil {
		log.Println("hosts are left out of the build cache's "+what+":", err)
	}
	return all
}

// tellUsage answers another host's records.
func (b *builder) tellUsage(w http.ResponseWriter, r *http.Request) {
	var req controlapi.DiskUsageRequest
	report(w, r, &req, func() ([]*controlapi.UsageRecord, error) {
		usage, err := b.control.DiskUsage(r.Context(), &req)
		return usage.GetRecord(), err
	})
}

// tellPruned is tellUsage for what is pruned.
func (b *builder) tellPruned(w http.ResponseWriter, r *http.Request) {
	var req controlapi.PruneRequest
	report(w, r, &req, func() ([]*controlapi.UsageRecord, error) { return b.prune(r.Context(), &req) })
}

// maxRequest bounds what another host may ask for, in bytes.
const maxRequest = 1 << 20

func report(w http.ResponseWriter, r *http.Request, req proto.Message, do func() ([]*controlapi.UsageRecord, error)) {
	raw, err := io.ReadAll(io.LimitReader(r.Body, maxRequest))
	if err == nil {
		err = proto.Unmarshal(raw, req)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	found, err := do()
	if err == nil {
		raw, err = proto.Marshal(&controlapi.DiskUsageResponse{Record: found})
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = w.Write(raw) // who asked is gone if this fails
}

// prune empties this host's cache.
func (b *builder) prune(ctx context.Context, req *controlapi.PruneRequest) ([]*controlapi.UsageRecord, error) {
	gone := &collected{ctx: ctx}
	err := b.control.Prune(req, &grpc.GenericServerStream[controlapi.PruneRequest, controlapi.UsageRecord]{ServerStream: gone})
	b.tellKeys()
	return gone.records, err
}

// collected takes what is streamed.
type collected struct {
	grpc.ServerStream
	ctx     context.Context //nolint:containedctx // it is the stream's
	records []*controlapi.UsageRecord
}

// Context implements grpc.ServerStream.
func (c *collected) Context() context.Context { return c.ctx }

// SendMsg implements grpc.ServerStream.
func (c *collected) SendMsg(m any) error {
	c.records = append(c.records, m.(*controlapi.UsageRecord))
	return nil
}

// servePrune empties the cache, as docker's own clients ask for it.
func (b *builder) servePrune(w http.ResponseWriter, r *http.Request) {
	req, err := pruneRequest(r.URL.Query(), time.Now())
	if err != nil {
		answer(w, http.StatusBadRequest, map[string]string{"message": err.Error()})
		return
	}
	gone, err := b.prune(r.Context(), req)
	if err != nil {
		answer(w, http.StatusInternalServerError, map[string]string{"message": err.Error()})
		return
	}
	if !alone(withAlone(r)) {
		gone = append(gone, b.cluster.records(r.Context(), "prune", req)...)
	}
	pruned := build.CachePruneReport{CachesDeleted: []string{}}
	for _, g := range gone {
		pruned.CachesDeleted = append(pruned.CachesDeleted, g.ID)
		pruned.SpaceReclaimed += uint64(max(0, g.Size))
	}
	answer(w, http.StatusOK, pruned)
}

func answer(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // the client may be gone
}

// pruneRequest is what docker's clients ask for in BuildKit's words.
func pruneRequest(q url.Values, now time.Time) (*controlapi.PruneRequest, error) {
	r := &controlapi.PruneRequest{All: truth(q.Get("all"))}
	for name, to := range map[string]*int64{
		"keep-storage": &r.ReservedSpace, "reserved-space": &r.ReservedSpace, "max-used-space": &r.MaxUsedSpace, "min-free-space": &r.MinFreeSpace,
	} {
		text := q.Get(name)
		if text == "" {
			continue
		}
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			return nil, fmt.Errorf("%s is in bytes, not %q", name, text)
		}
		*to = max(*to, n)
	}
	f, err := api.ParseFilters(q.Get("filters"))
	if err != nil {
		return nil, err
	}
	if err := f.Only("until", "unused-for", "id", "parent", "type", "description", "inuse", "shared", "private", "label", "label!"); err != nil {
		return nil, err
	}
	var wanted []string
	for name, values := range f {
		switch {
		case name == "label": // `docker system prune` asks this of everything; no build has one
			wanted = append(wanted, "id==none")
		case name == "label!":
		case len(values) > 1:
			return nil, errors.New("filter " + name + " takes one value")
		case name == "until" || name == "unused-for":
			until, err := listing.Time(strings.Join(values, ""), now)
			if err != nil {
				return nil, err
			}
			r.KeepDuration = int64(now.Sub(until))
		case len(values) == 0 || name == "inuse" || name == "shared" || name == "private":
			wanted = append(wanted, name)
		case name == "id":
			wanted = append(wanted, name+"~="+values[0])
		default:
			wanted = append(wanted, name+"=="+values[0])
		}
	}
	if slices.Sort(wanted); len(wanted) > 0 {
		r.Filter = []string{strings.Join(wanted, ",")}
	}
	return r, nil
}

// serveUsage tells the agent what this host's cache takes.
func (b *builder) serveUsage(w http.ResponseWriter, r *http.Request) {
	usage, err := b.control.DiskUsage(r.Context(), &controlapi.DiskUsageRequest{})
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	items := []build.CacheRecord{}
	for _, u := range usage.GetRecord() {
		c := build.CacheRecord{
			ID: u.ID, Parents: u.Parents, Type: u.RecordType, Description: u.Description, InUse: u.InUse, Shared: u.Shared,
			Size: u.Size, CreatedAt: u.CreatedAt.AsTime(), UsageCount: int(u.UsageCount),
		}
		if u.LastUsedAt != nil {
			c.LastUsedAt = new(u.LastUsedAt.AsTime())
		}
		items = append(items, c)
	}
	answer(w, http.StatusOK, items)
}

// serveCancel ends a build.
func (b *builder) serveCancel(_ http.ResponseWriter, r *http.Request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if cancel := b.running[r.URL.Query().Get("id")]; cancel != nil {
		cancel()
	}
}
