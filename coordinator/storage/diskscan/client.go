package diskscan

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
)

// Call is one HTTP request of a scan. Every call is idempotent.
type Call struct {
	Method string
	// Path includes the query string.
	Path string
	// Body is sent as JSON, unless it is nil.
	Body any
	// Read, if set, consumes the body of a successful response, which is too large to buffer.
	Read func(io.Reader) error
}

// Client implements Cluster and Purges with the coordinator's REST API.
type Client struct {
	// Instance, Adapter and Dir select the pool. Adapter may be empty.
	Instance, Adapter, Dir string
	// Send sends a call to a replica, and returns the response body unless Call.Read has consumed it. It decides how
	// often to retry.
	Send func(Call) ([]byte, error)
}

// ReadIndex implements Cluster.
func (c Client) ReadIndex(start func(Target), keys func(*Group)) error {
	return c.readIndex(url.Values{"directory": {c.Dir}}, start, keys)
}

// PollTarget returns the target without its BasePath, which spares the server a request for its status.
func (c Client) PollTarget() (target Target, err error) {
	err = c.readIndex(url.Values{"locate": {"false"}}, func(t Target) { target = t }, nil)
	return target, err
}

func (c Client) readIndex(query url.Values, start func(Target), keys func(*Group)) error {
	query.Set("instance_id", c.Instance)
	query.Set("adapter", c.Adapter)
	query.Set("keys", strconv.FormatBool(keys != nil))
	read := func(body io.Reader) error {
		decoder := json.NewDecoder(body)
		for first := true; ; first = false {
			var line Line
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
	_, err := c.Send(Call{Method: http.MethodGet, Path: Path + "?" + query.Encode(), Read: read})
	return err
}

// Step implements Cluster.
func (c Client) Step(r Request) (Response, error) {
	return decode[Response](c.Send(Call{Method: http.MethodPost, Path: Path, Body: r}))
}

// Running implements Purges.
func (c Client) Running() (bool, error) {
	const query = "?consistency=bounded&max_staleness=5s&timeout=1s"
	activity, err := decode[PurgeActivity](c.Send(Call{Method: http.MethodGet, Path: SearchPath + query}))
	return activity.Running, err
}

// CheckIn implements Purges.
func (c Client) CheckIn(checkIn CheckIn) ([]Search, error) {
	searches, err := decode[Searches](c.Send(Call{Method: http.MethodPost, Path: SearchPath, Body: checkIn}))
	return searches.Open, err
}

func decode[T any](body []byte, sendErr error) (response T, err error) {
	if sendErr != nil {
		return response, sendErr
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return response, fmt.Errorf("unexpected response: %w", err)
	}
	return response, nil
}
