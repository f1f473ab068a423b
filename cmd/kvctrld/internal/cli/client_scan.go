package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/diskscan"
	"github.com/kvctrl/kvctrl/internal/syncutil/backoff"
)

// This file has the scan command.

// scanRetry spaces the attempts of kvctrld scan --every after a failure, such as a server that has yet to register.
var scanRetry = backoff.Exponential{Initial: 2 * time.Second, Max: 5 * time.Minute}

// scanGCPercent keeps the heap of a scan close to its live data, which has few pointers and is cheap to mark.
const scanGCPercent = 30

// scanCommand is the scan command with its flags. It implements diskscan.Cluster.
type scanCommand struct {
	*clientCommand
	dir, instance, adapter string
	every                  time.Duration
	force                  bool
}

// newScan returns the scan command, which reconciles the index with the directory of an MP server's disk.
func newScan() *clientCommand {
	s := &scanCommand{}
	s.clientCommand = newClientCommand("scan DIR", "make the index of an MP server's disk agree with its files", s.run)
	s.Long = "Compares DIR, the base_path of an MP server's fs or fs_native adapter, with the index. It adds the " +
		"files that are not indexed, so that lookups find them and limits apply to them, and removes the entries " +
		"whose files are gone. It only reads DIR. Run it on the server's machine, while the server is running."
	flags := s.Flags()
	flags.StringVar(&s.instance, "instance", "", "ID of the MP server that uses DIR (required)")
	flags.StringVar(&s.adapter, "adapter", "", "fs or fs_native; needed only if the server has both")
	flags.DurationVar(&s.every, "every", 0, "keep running, and scan again at about this interval")
	flags.BoolVar(&s.force, "force", false,
		"scan even if DIR does not look like the server's directory, for example after it was emptied")
	return s.clientCommand
}

func (s *scanCommand) run(_ *clientCommand, args []string) (err error) {
	switch {
	case s.instance == "":
		return usageErrorf("--instance is required; kvctrld instances lists the MP servers")
	case args[0] == "":
		return usageErrorf("DIR is empty")
	case !oneOf(s.adapter, "", "fs", "fs_native"):
		return usageErrorf("--adapter must be fs or fs_native")
	case s.Flags().Changed("every") && s.every < time.Second:
		return usageErrorf("--every must be at least 1s")
	}
	if s.dir, err = filepath.Abs(args[0]); err != nil {
		return err
	}
	if os.Getenv("GOGC") == "" {
		defer debug.SetGCPercent(debug.SetGCPercent(scanGCPercent))
	}
	if s.every == 0 {
		_, err := s.scan()
		return err
	}
	return s.scanRepeatedly()
}

// scanRepeatedly scans until the command is interrupted. Only wrong flags end it early: a sidecar that exits would keep
// its MP server from starting, and it is the server that creates the directory.
func (s *scanCommand) scanRepeatedly() error {
	stopOnHangup()
	for failures := 0; ; {
		result, err := s.scan()
		debug.FreeOSMemory()
		delay := s.every - rand.N(s.every/10) // Sidecars that start together drift apart.
		switch {
		case s.Context().Err() != nil:
			return nil
		case errors.As(err, new(*exitError)):
			return err
		case err != nil:
			failures++
			delay = min(delay, scanRetry.Delay(failures))
			warnf(s.Command, "%s; retrying in %s", strings.Join(errorLines(err), " "), delay.Round(time.Second))
		case !result.Confirmed:
			failures++
			delay = min(delay, scanRetry.Delay(failures))
		default:
			failures = 0
		}
		if s.client != nil { // The next scan probes the replicas again, and reads the token and the certificates.
			s.client.http.CloseIdleConnections()
			s.client, s.connectErr = nil, nil
		}
		if !backoff.Sleep(s.Context(), delay) {
			return nil
		}
	}
}

// scan scans the directory once, and prints the result.
func (s *scanCommand) scan() (result diskscan.Result, err error) {
	dir, err := diskscan.Open(s.dir)
	if err != nil {
		return result, err
	}
	if err := s.connect(); err != nil {
		return result, err
	}
	scan := diskscan.Scan{
		Directory: dir, Cluster: s, Instance: s.instance, Force: s.force,
		Locate: func(target diskscan.Target) diskscan.Location { return diskscan.Locate(s.dir, target) },
		Now:    time.Now, Sleep: func(d time.Duration) { backoff.Sleep(s.Context(), d/2+rand.N(d)) },
	}
	result, err = scan.Run(s.Context())
	switch {
	case errors.Is(err, diskscan.ErrWrongDirectory):
		return result, fmt.Errorf("%s: %w. Nothing was changed. Check the mount and --instance. If both are "+
			"right, as on an emptied disk, use --force or wait until the server has stored more", s.dir, err)
	case err != nil && result.Added+result.Removed > 0:
		return result, fmt.Errorf("%w; the index keeps the %s so far, and the next scan does the rest", err,
			formatCount(result.Added+result.Removed, "correction"))
	case asResponseError(err).code == "unknown_server":
		return result, fmt.Errorf("no MP server named %q is registered; kvctrld instances lists them", s.instance)
	case err != nil:
		return result, err
	}
	return result, printResponse(s.clientCommand, encodeJSON(result), nil, printScanResult)
}

func printScanResult(w io.Writer, r diskscan.Result) {
	if r.Previous != "" {
		rowf(w, "recognized the disk of %s, and moved its index to %s", r.Previous, r.Instance)
	}
	rowf(w, "%s/%s: %s; %d added to the index, %d removed from it; %d temporary and %d foreign left alone",
		r.Instance, r.Adapter, formatCount(r.Files, "file"), r.Added, r.Removed, r.Temporary, r.Foreign)
	if r.Temporary+r.Empty+r.Unparsable > 0 {
		rowf(w, "not indexed: %s (%s), %s, %s (%s)",
			formatCount(r.Temporary, "temporary file"), formatBytes(r.TemporaryBytes),
			formatCount(r.Empty, "empty file"),
			formatCount(r.Unparsable, "unparsable file"), formatBytes(r.UnparsableBytes))
	}
	if r.Leftovers > 0 {
		rowf(w, "warning: limits and purges cannot reach %s, such as %q; purges warn about this disk until you "+
			"delete them and scan again", formatCount(r.Leftovers, "leftover"), r.Leftover)
	}
	if !r.Confirmed {
		rowf(w, "warning: nothing shows yet that this is the directory of %s, so the disk does not count as "+
			"scanned; scan again when the server has stored a chunk", r.Instance)
	}
}

// ReadIndex implements diskscan.Cluster.
func (s *scanCommand) ReadIndex(start func(diskscan.Target), keys func(*diskscan.Group)) error {
	query := url.Values{"instance_id": {s.instance}, "adapter": {s.adapter}, "directory": {s.dir}}
	query.Set("keys", strconv.FormatBool(keys != nil))
	read := func(body io.Reader) error {
		decoder := json.NewDecoder(body)
		for first := true; ; first = false {
			var line diskscan.Line
			err := decoder.Decode(&line)
			switch {
			case err != nil:
				return fmt.Errorf("the download of the index ended early: %w", err)
			case first != (line.Target != nil):
				return errors.New("unexpected response to the download of the index")
			case first:
				start(*line.Target)
			case line.Keys != nil && keys != nil:
				keys(line.Keys)
			case line.End:
				return nil
			}
		}
	}
	_, err := s.sendPatiently(restRequest{
		method: http.MethodGet, path: diskscan.Path + "?" + query.Encode(), readResponse: read,
	})
	return err
}

// Step implements diskscan.Cluster.
func (s *scanCommand) Step(r diskscan.Request) (diskscan.Response, error) {
	request := restRequest{method: http.MethodPost, path: diskscan.Path, body: r}
	return decodeResponse[diskscan.Response](s.sendPatiently(request))
}

// sendPatiently sends an idempotent request, and repeats it during a failover.
func (s *scanCommand) sendPatiently(request restRequest) (response []byte, err error) {
	request.plane, request.idempotent = replica.Servers, true
	err = s.pollUntilDone(time.Second, func() (bool, error) {
		response, err = s.send(request)
		return true, err
	})
	return response, err
}
