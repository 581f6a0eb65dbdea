package cli

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/docker/go-units"
	"github.com/spf13/cobra"

	"github.com/shoal-engine/shoal/api/client"
	"github.com/shoal-engine/shoal/cmd/shoal/slim"
)

func imageSlimCommand(g *globals) *cobra.Command {
	var o slim.Options
	cmd := &cobra.Command{
		Use: "slim IMAGE --keep PATH...", Short: "Make a small image of some programs of a large one", Args: cobra.ExactArgs(1),
		Long: `Make a small image of some programs of a large one.

A program brings its libraries, a script its interpreter, a directory all that is in it.
The image's configuration, users and groups stay; so do /tmp, the working directory and
the volumes, but empty. Nothing of the image is run, so name what a program opens or
starts later: data, plugins, other programs.

The large image's files must fit into TMPDIR. The new image is public, also if the large
one is private.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(o.Keep) == 0 || slices.Contains(o.Keep, "") {
				return exitError{exitUsage, errors.New("image slim: name a program with --keep")}
			}
			socket, err := socketPath(g.host)
			if err != nil {
				return err
			}
			engine := client.New(client.Config{Dial: func(ctx context.Context) (net.Conn, error) {
				return (&net.Dialer{}).DialContext(ctx, "unix", socket)
			}})
			defer engine.Close()
			o.Image = args[0]
			made, err := slim.Make(cmd.Context(), engine, o)
			if err != nil {
				return fmt.Errorf("image slim: %w", err)
			}
			for _, w := range made.Warnings {
				fmt.Fprintln(cmd.ErrOrStderr(), "warning:", w)
			}
			return g.printer(cmd).list(made, "IMAGE\tSIZE\tBEFORE", func(row func(...any)) {
				row(made.Name, units.HumanSize(float64(made.Size)), units.HumanSize(float64(made.SourceSize)))
			})
		},
	}
	cmd.Flags().StringArrayVar(&o.Keep, "keep", nil, "a file, a directory, or a command in the image's PATH; may be repeated")
	cmd.Flags().StringVarP(&o.Tag, "tag", "t", "", "name of the new image (default: the image's, with -slim)")
	return g.jsonFlag(cmd)
}
