package main

import (
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/moby/buildkit/client"
	"github.com/opencontainers/go-digest"
)

// step is how BuildKit calls an instruction of a Dockerfile: [stage 2/3] RUN make.
var step = regexp.MustCompile(`(?s)^\[(?:(\S+) )?(\d+/\d+)\] (.*)$`)

// tell writes what a build does, as docker's builder did before BuildKit: programs look for its words.
func tell(to io.Writer, status <-chan *client.SolveStatus) {
	begun, cached := map[digest.Digest]bool{}, map[digest.Digest]bool{}
	for now := range status {
		for _, v := range now.Vertexes {
			if strings.HasPrefix(v.Name, buildingOn) {
				fmt.Fprintln(to, v.Name)
			}
			m := step.FindStringSubmatch(v.Name)
			if m == nil || v.Started == nil {
				continue
			}
			if !begun[v.Digest] {
				begun[v.Digest] = true
				stage := ""
				if m[1] != "" {
					stage = " of " + m[1]
				}
				fmt.Fprintf(to, "Step %s%s : %s\n", m[2], stage, m[3])
			}
			if v.Cached && !cached[v.Digest] {
				cached[v.Digest] = true
				fmt.Fprint(to, " ---> Using cache\n")
			}
		}
		for _, l := range now.Logs {
			if l.Stream == 2 { // red, as ever
				fmt.Fprintf(to, "\x1b[91m%s\x1b[0m", l.Data)
			} else {
				_, _ = to.Write(l.Data) // lines never fail
			}
		}
	}
}

// failed is BuildKit's error for a step whose program failed.
var failed = regexp.MustCompile(`(?s)process (".*") did not complete successfully: exit code: (\d+)`)

// detail is an error as docker's clients know it. Some end with the code of the step.
func detail(err error) map[string]any {
	m := failed.FindStringSubmatch(err.Error())
	if m == nil {
		return map[string]any{"message": err.Error()}
	}
	command, quoted := strconv.Unquote(m[1])
	code, number := strconv.Atoi(m[2])
	if quoted != nil || number != nil {
		return map[string]any{"message": err.Error()}
	}
	return map[string]any{"code": code, "message": fmt.Sprintf("The command '%s' returned a non-zero code: %d", command, code)}
}
