package cli

import (
	"cmp"
	"fmt"
	"regexp"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
	"github.com/kvctrl/kvctrl/registry"
)

// devVersion is the version of every build that is not a release. See contributing/releasing.md.
const devVersion = "0.18.0-dev"

// linkedBuild holds the values from -ldflags. Main sets it before any command runs.
var linkedBuild buildID

// newVersion returns the version command.
func newVersion() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "show the version, commit, Go version and the supported data format levels",
		Run:   func(cmd *cobra.Command, _ []string) { fmt.Fprint(cmd.OutOrStdout(), versionText()) },
	}
}

// versionText returns the output of kvctrld version: the build, and the supported releases and format levels.
func versionText() string {
	build := currentBuild()
	return fmt.Sprintf("kvctrld %s (%s) %s\nLMCache %s (worker protocol %s to %s)\nformat levels %d to %d\n",
		build.version, build.commit, runtime.Version(),
		supported.List(), supported.OldestProtocol, supported.Newest().LMCache,
		registry.OldestLevel, registry.NewestLevel)
}

// buildID identifies a kvctrld binary.
type buildID struct {
	version string // without the leading v of the Git tag
	commit  string // abbreviated Git commit, or "unknown"
}

// currentBuild identifies this binary. Values from -ldflags take precedence over those that the Go toolchain recorded.
func currentBuild() buildID {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		info = &debug.BuildInfo{}
	}
	recorded := recordedBuild(info)
	return buildID{
		version: cmp.Or(linkedBuild.version, recorded.version),
		commit:  cmp.Or(linkedBuild.commit, recorded.commit),
	}
}

// pseudoVersionSuffix matches the end of the module version that Go assigns to an untagged commit.
var pseudoVersionSuffix = regexp.MustCompile(`[0-9]{14}-([0-9a-f]{12})(\+dirty)?$`)

// recordedBuild identifies a binary by the build information of the Go toolchain.
func recordedBuild(info *debug.BuildInfo) buildID {
	build := buildID{version: devVersion, commit: "unknown"}
	for _, setting := range info.Settings {
		if setting.Key == "vcs.revision" {
			build.commit = fmt.Sprintf("%.12s", setting.Value)
		}
	}
	if match := pseudoVersionSuffix.FindStringSubmatch(info.Main.Version); match != nil {
		build.commit = match[1]
	} else if tag, isTag := strings.CutPrefix(info.Main.Version, "v"); isTag {
		build.version = tag
	}
	return build
}
