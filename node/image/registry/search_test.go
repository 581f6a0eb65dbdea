package registry_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/shoal-engine/shoal/api"
)

func TestSearch(t *testing.T) {
	s := serve(t)
	s.before = func(w http.ResponseWriter, r *http.Request) bool {
		if r.URL.Path != "/v1/search" || r.URL.Query().Get("q") != "a&b" {
			return false
		}
		fmt.Fprint(w, `{"results":[{"name":"web","star_count":9,"is_official":true},{"name":"my/web","star_count":1}]}`)
		return true
	}
	term := s.host() + "/a&b"
	for _, c := range []struct {
		o     api.SearchOptions
		names []string
		err   string
	}{
		{o: api.SearchOptions{Term: term}, names: []string{"web", "my/web"}},
		{o: api.SearchOptions{Term: term, Limit: 1}, names: []string{"web"}},
		{o: api.SearchOptions{Term: term, Filters: api.Filters{"stars": {"2"}}}, names: []string{"web"}},
		{o: api.SearchOptions{Term: term, Filters: api.Filters{"is-official": {"false"}}}, names: []string{"my/web"}},
		{o: api.SearchOptions{Term: term, Filters: api.Filters{"stars": {"many"}}}, err: "invalid filter 'stars=many'"},
		{o: api.SearchOptions{Term: term, Limit: 101}, err: "outside the range"},
		{o: api.SearchOptions{Term: "http://" + term}, err: "should not have a scheme"},
	} {
		found, err := client(t).Search(t.Context(), c.o)
		if c.err != "" {
			require.ErrorContains(t, err, c.err)
			continue
		}
		require.NoError(t, err)
		var names []string
		for _, r := range found {
			names = append(names, r.Name)
		}
		require.Equal(t, c.names, names, "%+v", c.o)
	}
}
