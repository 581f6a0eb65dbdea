package server

import (
	"net/http"
	"strings"

	"github.com/moby/moby/api/types/plugin"

	"github.com/shoal-engine/shoal/api"
)

// absentRoutes are the calls of Docker's API that aren't served yet. They answer what is
// missing, or as Docker does where there is no swarm and no such plugin.
func absentRoutes() []route {
	var all []route
	add := func(handle func(*call) error, calls ...string) {
		for _, c := range calls {
			method, path, _ := strings.Cut(c, " ")
			all = append(all, route{method: method, path: path, handle: handle})
		}
	}
	missing := func(what string, calls ...string) {
		add(func(*call) error { return api.NotImplemented("not supported yet: %s", what) }, calls...)
	}
	missing("attestations", "GET /images/{name...}/attestations")
	missing("checkpoints", "GET /containers/{id}/checkpoints", "POST /containers/{id}/checkpoints")
	missing("cluster volumes", "PUT /volumes/{name}")
	missing("plugins", "GET /plugins/privileges", "POST /plugins/pull", "POST /plugins/create")
	add(noPlugin, "GET /plugins/{name...}/json", "DELETE /plugins/{name...}", "POST /plugins/{name...}/enable",
		"POST /plugins/{name...}/disable", "POST /plugins/{name...}/upgrade", "POST /plugins/{name...}/push", "POST /plugins/{name...}/set")

	missing("swarm mode", "POST /swarm/init", "POST /swarm/join")
	add(func(*call) error { return api.Unavailable("This node is not part of a swarm") }, "POST /swarm/leave")
	add(noManager, "GET /swarm", "POST /swarm/update", "POST /swarm/unlock", "GET /swarm/unlockkey")
	for _, kind := range []string{"services", "tasks", "nodes", "secrets", "configs"} {
		one := " /" + kind + "/{id...}" // and all that is below
		add(noManager, "GET /"+kind, "GET"+one, "POST"+one, "DELETE"+one)
	}
	return all
}

func noManager(*call) error {
	return api.Unavailable(`This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect this node to swarm and try again.`)
}

func noPlugin(c *call) error { return api.NotFound("plugin %q not found", c.arg) }

func pluginRoutes() []route {
	return []route{{method: "GET", path: "/plugins", id: "PluginList", doc: "List plugins; there are none",
		query:  []param{{"filters", "string", "JSON of keys and values"}},
		status: 200, answer: plugin.ListResponse{}, handle: listPlugins}}
}

func listPlugins(c *call) error {
	f, err := c.filters()
	if err != nil {
		return err
	}
	if err := f.Only("enabled", "capability"); err != nil {
		return err
	}
	return c.json(http.StatusOK, plugin.ListResponse{})
}
