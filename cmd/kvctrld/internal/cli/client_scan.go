package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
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
	if s.every == 0 {
		return s.scan()
	}
	return s.scanRepeatedly()
}

// scanRepeatedly scans until the command is interrupted. Only wrong flags, and a directory that cannot be opened at the
// start, end it early.
func (s *scanCommand) scanRepeatedly() error {
	if _, err := diskscan.Open(s.dir); err != nil {
		return err
	}
	stopOnHangup()
	for failures := 0; ; {
		err := s.scan()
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
func (s *scanCommand) scan() error {
	dir, err := diskscan.Open(s.dir)
	if err != nil {
		return err
	}
	if err := s.connect(); err != nil {
		return err
	}
	scan := diskscan.Scan{
		Directory: dir, Cluster: s, Instance: s.instance, Force: s.force, IsBasePath: s.isBasePath,
		Now: time.Now, Sleep: func(d time.Duration) { backoff.Sleep(s.Context(), d/2+rand.N(d)) },
	}
	result, err := scan.Run(s.Context())
	switch {
	case errors.Is(err, diskscan.ErrWrongDirectory):
		return fmt.Errorf("%s: %w. Nothing was changed. Check the mount and --instance. If both are right, as "+
			"on an emptied disk, use --force or wait until the server has stored more", s.dir, err)
	case err != nil && result.Added+result.Removed > 0:
		return fmt.Errorf("%w; the index keeps the %s so far, and the next scan does the rest", err,
			formatCount(result.Added+result.Removed, "correction"))
	case asResponseError(err).code == "unknown_server":
		return fmt.Errorf("no MP server named %q is registered; kvctrld instances lists them", s.instance)
	case err != nil:
		return err
	}
	return printResponse(s.clientCommand, encodeJSON(result), nil, printScanResult)
}

func printScanResult(w io.Writer, r diskscan.Result) {
	if r.Previous != "" {
		rowf(w, "recognized the disk of %s, and moved its index to %s", r.Previous, r.Instance)
	}
	rowf(w, "%s/%s: %s; %d added to the index, %d removed from it; %d temporary and %d foreign left alone",
		r.Instance, r.Adapter, formatCount(r.Files, "file"), r.Added, r.Removed, r.Temporary, r.Foreign)
}

// isBasePath reports whether the server runs on this machine or in this pod, and its base_path names the directory.
func (s *scanCommand) isBasePath(target diskscan.Target) bool {
	scanned, err := os.Stat(s.dir)
	used, usedErr := os.Stat(target.BasePath)
	if err != nil || usedErr != nil || !filepath.IsAbs(target.BasePath) || !os.SameFile(scanned, used) {
		return false
	}
	ip := net.ParseIP(strings.Trim(target.IP, "[]"))
	addrs, _ := net.InterfaceAddrs()
	return ip.IsLoopback() || slices.ContainsFunc(addrs, func(addr net.Addr) bool {
		network, ok := addr.(*net.IPNet)
		return ok && network.IP.Equal(ip)
	})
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
