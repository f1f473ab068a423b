package purge

import (
	"encoding/json"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// Scope says what the verification of a purge covers.
const Scope = "the memory of every registered MP server and the stores that those servers use, " +
	"but not disks that have left the fleet, clones, snapshots, backups, a bucket's old versions, " +
	"or objects that even a bucket's newest server cannot list"

// Inspection records that a purge has looked at one storage through one server after its deletes.
type Inspection struct {
	Server  string `json:"instance_id"`
	Storage string `json:"storage"` // such as "mp-1/l1", "mp-1/fs" or "shared/s3"
	Method  string `json:"method"`
	// Location is the directory or endpoint of a store. It and StoreID are empty if unknown.
	Location string `json:"location"`
	StoreID  string `json:"store_id"`
	At       int64  `json:"time_us"`
}

// Methods of inspection.
const (
	// ByCount means that the server has counted no matching key in its L1.
	ByCount = "count"
	// ByEvents means that the server has dropped no event and that all have arrived, so the index of its L1 is exact.
	ByEvents = "events"
	// ByScan means that an agent has read the directory.
	ByScan = "scan"
	// ByListing means that the server has listed the store.
	ByListing = "listing"
)

// Inventory is a list of inspections in the form in which a purge's record stores it: pages of text, each of which
// takes the place of one warning. A line is a JSON array with the fields of one inspection, or the number of
// inspections that did not fit.
type Inventory []string

// pageBytes leaves room for that number.
const pageBytes = codec.MaxText - 20

func (i *Inspection) fields() []any {
	return []any{&i.Server, &i.Storage, &i.Method, &i.Location, &i.StoreID, &i.At}
}

// NewInventory packs inspections into at most maxPages pages, which must be positive.
func NewInventory(inspections []Inspection, maxPages int) Inventory {
	if len(inspections) == 0 {
		return nil
	}
	pages := Inventory{""}
	omitted := 0
	for _, i := range inspections {
		encoded, _ := json.Marshal(i.fields()) // Strings and integers always encode.
		line := string(encoded) + "\n"
		last := len(pages) - 1
		switch {
		case len(pages[last])+len(line) <= pageBytes:
			pages[last] += line
		case len(pages) < maxPages && len(line) <= pageBytes:
			pages = append(pages, line)
		default:
			omitted++
		}
	}
	if omitted > 0 {
		pages[len(pages)-1] += strconv.Itoa(omitted)
	}
	return pages
}

// List returns the inspections, never nil, and the number of those that did not fit.
func (v Inventory) List() (inspections []Inspection, omitted int) {
	inspections = []Inspection{}
	for line := range strings.Lines(strings.Join(v, "")) {
		var i Inspection
		if err := json.Unmarshal([]byte(line), new(i.fields())); err == nil {
			inspections = append(inspections, i)
		} else if n, err := strconv.Atoi(line); err == nil {
			omitted = n
		}
	}
	return inspections, omitted
}
