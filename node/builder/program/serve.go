package main

import (
	"net/http"

	"golang.org/x/net/http2"
)

// handler serves what docker's builders ask for.
func (b *builder) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /session", b.serveSession)
	mux.HandleFunc("POST /grpc", b.serveControl)
	mux.HandleFunc("POST /build", b.serveBuild)
	mux.HandleFunc("POST /build/cancel", b.serveCancel)
	mux.HandleFunc("POST /build/prune", b.servePrune)
	mux.HandleFunc("GET /usage", b.serveUsage)
	// For builders of other hosts.
	mux.HandleFunc("POST /builds/results", b.serveResult)
	mux.HandleFunc("POST /builds/usage", b.tellUsage)
	mux.HandleFunc("POST /builds/prune", b.tellPruned)
	mux.HandleFunc("POST /builds/grpc", b.serveControl)
	mux.HandleFunc("POST /builds/session", b.serveSession)
	return mux
}

func (b *builder) serveSession(w http.ResponseWriter, r *http.Request) {
	defer b.noteSession(r.Header)()
	if err := b.sessions.HandleHTTPRequest(r.Context(), w, r); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest) // without effect where the session had begun
	}
}

// serveControl gives the client BuildKit's own protocol.
func (b *builder) serveControl(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Upgrade") != "h2c" {
		http.Error(w, "no upgrade to h2c in request", http.StatusBadRequest)
		return
	}
	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	defer conn.Close()
	if _, err := conn.Write([]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")); err != nil {
		return // the client is gone
	}
	(&http2.Server{}).ServeConn(conn, &http2.ServeConnOpts{Handler: b.grpc, Context: withAlone(r)}) //nolint:staticcheck // the connection is open already
}
