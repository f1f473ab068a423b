package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/tokenids"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file has the parts that all client commands share: the common flags, the confirmation prompt, and the printing
// of responses.

// defaultAddrs is the default of --addr: both REST ports of a replica on this machine.
const defaultAddrs = "http://127.0.0.1:9000,http://127.0.0.1:9300"

// clientCommand is a CLI command that calls the REST API of a cluster. It holds the flag values and the connection
// state of one invocation, and is not safe for concurrent use.
type clientCommand struct {
	*cobra.Command

	// Flags that are independent of the command's subject.
	addrList   string        // --addr: comma-separated REST URLs
	timeout    time.Duration // --timeout; 0 means no limit
	jsonOutput bool          // --json: print the response body instead of a table
	assumeYes  bool          // --yes: skip the confirmation prompt
	credentialFlags

	// Flags of the commands that take an LLM prompt.
	tokensArg  string        // --tokens, not yet parsed
	text       textFlags     // --text and the tokenizer flags
	modelFlags modelIdentity // --model, --salt, --tag and --ranks
	adapter    loraAdapter   // --lora

	// Set by readPrompt.
	prompt   *tokenids.Prompt // the parsed prompt
	selector modelSelector    // modelFlags merged with the attributes of the prompt file
	// modelConflict is set while --model differs from the file's model, and is not known to be its stored name.
	modelConflict error

	vllmModels     *[]servedModel // the result of servedModels, once it has been called
	isNameResolved bool           // resolveServedName has succeeded

	capturedJSON *[]byte // receives the --json output during captureJSON

	// Set by connect.
	client       *restClient
	addrs        []string      // base URLs from --addr
	replicas     []probeResult // usable replicas, the preferred replica first
	failedProbes []probeResult // unusable addresses that the user has not been warned about yet
	connectErr   error         // not nil if no replica is usable
}

// credentialFlags has the flags with which a command connects to a cluster that uses TLS and API tokens.
type credentialFlags struct {
	tls       tlsFiles // --cacert, --cert and --key
	tokenFile string   // --token-file: path of a file with an API token
}

func (c *credentialFlags) addCredentialFlags(flags *pflag.FlagSet) {
	c.tls.addFlags(flags)
	flags.StringVar(&c.tokenFile, "token-file", "",
		"file with an API token, for clusters with authentication (or set KVCTRL_TOKEN to the token)")
}

// newClientCommands returns all client commands.
func newClientCommands() []*clientCommand {
	commands := []*clientCommand{
		// Cluster administration.
		newStatus(), newJoin(), newLeave(), newTransfer(), newSnapshot(), newDigest(), newBackup(), newRestore(),
		newDetach(),
		// Both planes.
		newLookup(), newDiagnose(), newEvents(), newInstances(), newPin(), newUnpin(), newMove(), newForget(),
		newDelete(), newVerify(),
		// In-process engines only.
		newHealth(), newCheckFinish(), newWorkers(), newClear(), newCompress("compress"), newCompress("decompress"),
		// MP servers only.
		newPrefetch(), newPins(), newQuota(), newChunkSize(), newDrain(), newUndrain(),
		newWarm(), newStorage(), newPurge(), newScan(),
	}
	for _, c := range commands {
		c.addEngineWarning()
	}
	return commands
}

// newClientCommand returns a command that has the common client flags and calls run when it is executed. use and short
// are cobra's usage line and one-line description.
func newClientCommand(use, short string, run func(c *clientCommand, args []string) error) *clientCommand {
	c := &clientCommand{}
	c.Command = &cobra.Command{
		Use:   use,
		Short: short,
		RunE:  func(_ *cobra.Command, args []string) error { return run(c, args) },
	}
	flags := c.Flags()
	flags.StringVar(&c.addrList, "addr", cmp.Or(os.Getenv("KVCTRL_ADDR"), defaultAddrs),
		"comma-separated REST URLs of the replicas, on the port for in-process engines or for MP servers; "+
			"unreachable replicas are skipped (env KVCTRL_ADDR)")
	flags.DurationVar(&c.timeout, "timeout", 60*time.Second, "request timeout; 0 for none")
	c.addCredentialFlags(flags)
	flags.BoolVar(&c.jsonOutput, "json", false, "print JSON instead of a table")
	return c
}

// newRequestCommand returns a client command that gets one response body from send and prints it with printResponse.
func newRequestCommand[T any](
	use, short string,
	send func(c *clientCommand, args []string) ([]byte, error),
	printRows func(w io.Writer, response T),
) *clientCommand {
	return newClientCommand(use, short, func(c *clientCommand, args []string) error {
		response, err := send(c, args)
		return printResponse(c, response, err, printRows)
	})
}

// printResponse prints the result of a request. With --json, it prints the response body unchanged. Otherwise it
// decodes the body into a T, which printRows formats as a table. If requestErr is not nil, printResponse prints nothing
// and returns that error.
func printResponse[T any](c *clientCommand, response []byte, requestErr error, printRows func(io.Writer, T)) error {
	if c.jsonOutput && requestErr == nil {
		return c.printJSONResponse(response)
	}
	decoded, err := decodeResponse[T](response, requestErr)
	if err != nil {
		return err
	}
	return printTable(c.Command, func(w io.Writer) { printRows(w, decoded) })
}

// idleTimeout returns the value of --timeout, or the maximum duration if the flag is 0.
func (c *clientCommand) idleTimeout() time.Duration { return cmp.Or(c.timeout, math.MaxInt64) }

// queryFromFlags returns a URL query string, starting with "?", with one parameter for each of the named flags that the
// user has set. For example, --max-staleness=1S becomes max_staleness=1s. The server validates the values.
func (c *clientCommand) queryFromFlags(flags ...string) string {
	query := url.Values{}
	for _, name := range flags {
		if f := c.Flags().Lookup(name); f != nil && f.Changed && f.Value.String() != "" {
			query.Set(strings.ReplaceAll(name, "-", "_"), strings.ToLower(f.Value.String()))
		}
	}
	return "?" + query.Encode()
}

// flagField maps a flag to a field of a JSON request body.
type flagField struct {
	flag  string // flag name, without the leading dashes
	field string // JSON field name
	value any    // the flag's value, in the unit of the field
}

// fieldsFromFlags returns a request body with the fields whose flags the user has set. The other fields are omitted, so
// that the server's defaults apply.
func (c *clientCommand) fieldsFromFlags(candidates []flagField) map[string]any {
	fields := map[string]any{}
	for _, f := range candidates {
		if c.Flags().Changed(f.flag) {
			fields[f.field] = f.value
		}
	}
	return fields
}

// withYesFlag adds --yes to a destructive command, and returns the command. The flag skips the prompt of confirm.
func (c *clientCommand) withYesFlag() *clientCommand {
	c.Flags().BoolVarP(&c.assumeYes, "yes", "y", false,
		"skip the confirmation prompt, which appears only on a terminal")
	return c
}

// confirm prints a warning about a destructive action and asks the user whether to continue. It returns an error if the
// user declines. With --yes, or unless both stdin and stdout are terminals, it only prints the warning.
func (c *clientCommand) confirm(format string, args ...any) error {
	warnf(c.Command, format, args...)
	if c.assumeYes || !isTerminal(c.InOrStdin()) || !isTerminal(c.OutOrStdout()) {
		return nil
	}
	fmt.Fprint(c.ErrOrStderr(), "Continue? [y/N] ")
	var reply string
	_, _ = fmt.Fscanln(c.InOrStdin(), &reply)
	if yes, _ := values.ParseBool(strings.ToLower(reply)); !yes {
		return errors.New("cancelled; nothing was changed")
	}
	return nil
}
