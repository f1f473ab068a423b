package cli

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/setup"
)

// newInit returns the command that writes the files of a cluster.
func newInit() *cobra.Command {
	r := setup.Request{Resolver: net.DefaultResolver}
	cmd := &cobra.Command{
		Use:        "init DIRECTORY",
		SuggestFor: []string{"setup", "bootstrap"},
		Short:      "write the certificates, tokens and settings for each machine of a cluster",
		Long: "Creates a CA and API tokens in DIRECTORY, and one subdirectory for each replica, the operator and " +
			"Prometheus. The cluster has TLS and authentication enabled. For in-process engines, pass --planes " +
			"controller, because their ZeroMQ ports have neither and are closed by default.\n\n" +
			"Run it again to change the cluster: it remembers the earlier flags in DIRECTORY/cluster.yaml, and lists " +
			"the subdirectories that you have to copy again. It changes no machine, and never overwrites the CA.",
		Example: `  # A new cluster for in-process engines, with the files for HAProxy at one shared address
  kvctrld init ~/kvctrl-cluster --planes controller --replica n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3 \
    --set advertise-host=kvctrl.example.com

  # Create a token for a router
  kvctrld init ~/kvctrl-cluster --client router=query

  # Replace a replica
  kvctrld init ~/kvctrl-cluster --remove n3 --replica n4=10.0.0.4

  # Serve MP servers too, and limit their disks
  kvctrld init ~/kvctrl-cluster --planes controller,coordinator --set l2-limit=500GiB

  # Secrets for the Helm chart in the namespace llm
  kvctrld init ~/kvctrl-cluster --kubernetes llm`,
		RunE: func(cmd *cobra.Command, args []string) error {
			result, err := setup.Run(args[0], r, time.Now())
			if errors.As(err, new(setup.InputError)) {
				return &exitError{code: exitConfig, err: err}
			}
			if err != nil {
				return err
			}
			return printInitResult(cmd, abbreviateHome(args[0]), result)
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.StringSliceVar(&r.Planes, "planes", nil, "what the cluster serves: controller (in-process engines), "+
		"coordinator (MP servers) or both. With the controller, clients get port 9000. By default, they get the "+
		"coordinator's port, and --set in-process=true adds the controller")
	f.StringSliceVar(&r.Replicas, "replica", nil,
		"replicas to add or change, as NAME=ADDRESS, with an IP address or a host name")
	f.StringSliceVar(&r.Agents, "agent", nil,
		"GPU nodes whose agents Prometheus scrapes, as NAME=ADDRESS. An agent also works without being listed")
	f.StringSliceVar(&r.Clients, "client", nil,
		"clients that get their own API token, as NAME=ROLE. Roles are query, read, operate and admin")
	f.StringSliceVar(&r.SANs, "tls-san", nil,
		"further host names or IP addresses for the certificates, besides each replica's own and advertise-host")
	f.StringSliceVar(&r.Remove, "remove", nil, "names of replicas, GPU nodes, clients and TLS SANs to remove")
	f.BoolVar(&r.RemoveOtherReplicas, "remove-other-replicas", false,
		"remove all replicas that --replica does not name, as for a restore on new machines")
	f.StringArrayVar(&r.Settings, "set", nil,
		"settings of kvctrld serve for all replicas, as SETTING=VALUE,... An empty value restores the default")
	f.StringVar(&r.Kubernetes, "kubernetes", "", "write the Secrets for the Helm chart in a namespace instead, as "+
		"NAMESPACE[/NAME]. NAME is that of the chart's Service, kvctrl by default")
	f.BoolVar(&r.Renew, "renew", false, "replace the TLS keys and certificates, which are valid for a year. "+
		"In their last four months, every run replaces them")
	f.StringVar(&r.RotateCA, "rotate-ca", "", "take a step of a CA rotation: start, switch or finish. Copy the "+
		"changed directories to all machines before the next step")
	return cmd
}

// abbreviateHome writes a path below the home directory with a tilde, as it is typed in a shell.
func abbreviateHome(path string) string {
	home, err := os.UserHomeDir()
	if rest, found := strings.CutPrefix(path, home+"/"); err == nil && found {
		return "~/" + rest
	}
	return path
}

func printInitResult(cmd *cobra.Command, dir string, result setup.Result) error {
	for _, text := range result.Warnings {
		warnf(cmd, "%s", text)
	}
	for _, name := range result.Removed {
		fmt.Fprintf(cmd.OutOrStdout(), "Removed %s.\n", name)
	}
	if len(result.Changed) == 0 {
		state := "up to date"
		if result.CAExpires {
			state = "unchanged"
		}
		fmt.Fprintf(cmd.OutOrStdout(), "The directories in %s are %s.\n", dir, state)
		return nil
	}
	err := printTable(cmd, func(w io.Writer) {
		row(w, "WRITTEN", "NEXT STEP")
		for _, target := range result.Changed {
			row(w, filepath.Join(dir, target.Name), target.Use)
		}
	})
	if err == nil && result.EnginePortsClosed {
		fmt.Fprintln(cmd.OutOrStdout(), "The ZeroMQ ports for in-process engines (8300, 8400 and 8082) are closed. "+
			"To open them, add --set in-process=true, or --planes controller if you have no MP servers; "+
			"see docs/in-process.md#setup")
	}
	if err == nil && result.IsNew {
		fmt.Fprintln(cmd.OutOrStdout(), "These files have new keys. If the cluster already exists, first see "+
			"docs/backup.md#recreating-the-init-directory")
	}
	return err
}
