package builder

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"math"
	"net/http"
	"strings"

	"golang.org/x/net/http2"
)

// explainEnd has an answer say why it breaks off if the process dies. Clients would only say EOF.
func (b *Builder) explainEnd(res *http.Response) error {
	text := "the builder ended during the build: build again; its log may say why: " + b.log()
	f := &farewell{ReadCloser: res.Body}
	conn, upgraded := res.Body.(io.Writer)
	switch path := res.Request.URL.Path; {
	case path == "/build" && res.StatusCode == http.StatusOK:
		res.Body = f
		return json.NewEncoder(&f.words).Encode(map[string]any{"error": text, "errorDetail": map[string]string{"message": text}})
	case strings.HasSuffix(path, "/grpc") && upgraded:
		f.endless = true
		res.Body = struct {
			io.ReadCloser
			io.Writer
		}{f, unfailing{conn}}
		return http2.NewFramer(&f.words, nil).WriteGoAway(math.MaxInt32, http2.ErrCodeInternal, []byte(text))
	}
	return nil
}

// farewell ends with some words in place of an error.
type farewell struct {
	io.ReadCloser
	words   bytes.Buffer
	endless bool // only the client ends this stream, so EOF is an error too
	broken  bool
}

func (f *farewell) Read(p []byte) (int, error) {
	if f.broken {
		return f.words.Read(p)
	}
	n, err := f.ReadCloser.Read(p)
	if f.broken = err != nil && (f.endless || !errors.Is(err, io.EOF)); f.broken {
		err = nil
	}
	return n, err
}

// unfailing leaves it to the reading side to end a broken connection, after its farewell.
type unfailing struct{ io.Writer }

func (u unfailing) Write(p []byte) (int, error) {
	_, _ = u.Writer.Write(p)
	return len(p), nil
}
