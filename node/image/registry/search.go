package registry

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/moby/api/types/registry"

	"github.com/shoal-engine/shoal/api"
)

const (
	// searchHost answers searches for Docker Hub.
	searchHost      = "index.docker.io"
	defaultResults  = 25
	maxResults      = 100
	maxSearchAnswer = 4 << 20
)

// Search asks a registry for repositories, as docker search does.
func (c *Client) Search(ctx context.Context, o api.SearchOptions) ([]registry.SearchResult, error) {
	limit := cmp.Or(o.Limit, defaultResults)
	if limit < 1 || limit > maxResults {
		return nil, api.InvalidArgument("limit %d is outside the range of [1, %d]", limit, maxResults)
	}
	unwanted, err := searchFilter(o.Filters)
	if err != nil {
		return nil, err
	}
	at, term, err := c.searchAt(o.Term)
	if err != nil {
		return nil, err
	}
	query := url.Values{"q": {term}, "n": {strconv.Itoa(limit)}}
	res, err := c.session(at, credentialsOf(o.Auth), "registry:catalog:search").
		do(ctx, call{method: http.MethodGet, path: "/v1/search?" + query.Encode()})
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("search %s: %w", at.host, refusal(res))
	}
	var found registry.SearchResults
	if err := json.NewDecoder(io.LimitReader(res.Body, maxSearchAnswer)).Decode(&found); err != nil {
		return nil, fmt.Errorf("read what %s found: %w", at.host, err)
	}
	results := slices.DeleteFunc(found.Results, unwanted)
	return results[:min(limit, len(results))], nil
}

// searchAt splits a term into the registry and what to ask it for.
func (c *Client) searchAt(term string) (endpoint, string, error) {
	if strings.Contains(term, "://") {
		return endpoint{}, "", api.InvalidArgument("invalid repository name: repository name (%s) should not have a scheme", term)
	}
	host, rest, ok := strings.Cut(term, "/")
	if !ok || !strings.ContainsAny(host, ".:") && host != "localhost" {
		host, rest = searchHost, term
	}
	if err := CheckHost(host); err != nil {
		return endpoint{}, "", api.InvalidArgument("registry: %w", err)
	}
	at := c.own(host)
	if at.host == dockerHost {
		at.host, rest = searchHost, strings.TrimPrefix(rest, "library/")
	}
	return at, rest, nil
}

// searchFilter says which results the filters leave out.
func searchFilter(f api.Filters) (unwanted func(registry.SearchResult) bool, err error) {
	if err := f.Only("stars", "is-official", "is-automated"); err != nil {
		return nil, err
	}
	stars, flags := 0, map[string]bool{}
	for key, values := range f {
		for _, v := range values {
			n := 0
			if key == "stars" {
				n, err = strconv.Atoi(v)
			} else {
				flags[key], err = strconv.ParseBool(v)
			}
			if err != nil {
				return nil, api.InvalidArgument("invalid filter '%s=%s'", key, v)
			}
			stars = max(stars, n)
		}
	}
	return func(r registry.SearchResult) bool {
		official, asked := flags["is-official"]
		return r.StarCount < stars || asked && r.IsOfficial != official || flags["is-automated"] // Docker Hub has no such images any more
	}, nil
}
