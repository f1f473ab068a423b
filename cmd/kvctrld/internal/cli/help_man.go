package cli

import (
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

// newMan returns the hidden man command, which scripts/release.sh runs to generate the man pages for packages.
func newMan() *cobra.Command {
	return &cobra.Command{
		Use:    "man DIRECTORY",
		Short:  "write the man pages of all commands to a directory",
		Hidden: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := os.MkdirAll(args[0], 0o755); err != nil {
				return err
			}
			buildVersion := currentBuild().version
			root := cmd.Root()
			root.DisableAutoGenTag = true // The tag has the date, which would make the pages irreproducible.
			// cobra converts the texts through Markdown, in which _ and * mark emphasis.
			markdownEscaper := strings.NewReplacer("_", `\_`, "*", `\*`)
			for _, c := range append(allSubcommands(root), root) {
				c.Short = markdownEscaper.Replace(c.Short)
				c.Long = markdownEscaper.Replace(c.Long)
				c.Flags().VisitAll(func(f *pflag.Flag) { f.Usage = markdownEscaper.Replace(f.Usage) })
			}
			header := &doc.GenManHeader{Section: "1", Source: "kvctrld " + buildVersion, Manual: "kvctrl"}
			if err := doc.GenManTree(root, header, args[0]); err != nil {
				return fmt.Errorf("manual pages: %w", err)
			}
			return nil
		},
	}
}
