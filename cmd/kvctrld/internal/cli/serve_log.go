package cli

import (
	"io"
	"log"

	"github.com/hashicorp/go-hclog"
	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/logqueue"
)

// startLog returns the log of a replica, an agent or a relay. From then on, nothing that the command writes to stderr
// waits long for the reader, including its final error. runCommandLine flushes the queue when the command ends.
func startLog(cmd *cobra.Command, level, format string) hclog.Logger {
	stderr := cmd.ErrOrStderr()
	direct := newLogger("warn", format, stderr) // The dropped lines may be errors, so they are reported at any level.
	queue := logqueue.New(unescaped(stderr), func(lines int) {
		direct.Warn("log lines dropped", "lines", lines, "reason", "the reader of standard error did not keep up")
	})
	cmd.SetErr(escapingWriter{queue})
	logger := newLogger(level, format, queue)

	// Libraries such as net/http's client use the standard logger.
	log.SetFlags(0)
	log.SetOutput(logger.StandardWriter(&hclog.StandardLoggerOptions{ForceLevel: hclog.Warn}))
	return logger
}

// logQueueOf returns the queue in front of a command's stderr, if the command has called startLog.
func logQueueOf(cmd *cobra.Command) (*logqueue.Writer, bool) {
	queue, ok := unescaped(cmd.ErrOrStderr()).(*logqueue.Writer)
	return queue, ok
}

// newLogger returns a logger with a level as in --log-level, and the format text or json.
func newLogger(level, format string, to io.Writer) hclog.Logger {
	return hclog.New(&hclog.LoggerOptions{
		Name: "kvctrld", Level: hclog.LevelFromString(level), JSONFormat: format == "json",
		Output: unescaped(to), TimeFormat: "2006-01-02T15:04:05.000Z0700",
	})
}
