package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
	"github.com/kvctrl/kvctrl/internal/encoding/plural"
)

// This file has the purge command.

const purgesPath = "/cache/purges"

// purgeCommand is one invocation of purge.
type purgeCommand struct {
	*clientCommand
	salt, model                    string
	force, dryRun, requireVerified bool
}

// newPurge returns the purge command, which deletes a tenant or a model everywhere and erases its token IDs.
func newPurge() *clientCommand {
	c := &purgeCommand{}
	c.clientCommand = newClientCommand("purge", "delete a tenant or a model on MP servers, and erase its token IDs",
		func(*clientCommand, []string) error { return c.run() })
	c.Long = "Delete the chunks of a tenant, of a model, or of one tenant in one model from every tier of every MP " +
		"server. Every replica then erases the token IDs that no other tenant or model uses from its files. Backups " +
		"that were written earlier are not changed. Stop the tenant's or the model's traffic, and restart " +
		"its engines, before you purge. The purge is verified if it then finds nothing in the memory and the " +
		"stores of the registered servers. " +
		"For a disk, that needs kvctrld agent or kvctrld scan --every next to its server.\n\n" +
		"The job runs in the cluster and survives leader changes. Running the command again attaches to the running " +
		"job. A purge that makes no progress gives up, and names the servers and replicas that it could not " +
		"reach.\n\n" +
		"Exit codes: 0 if the chunks and their token IDs are gone, except for those that a warning names. 1 if the " +
		"purge failed, was refused or is not verified, or if its outcome is unknown. 130 after Ctrl-C; the purge " +
		"continues."
	flags := c.Flags()
	flags.StringVar(&c.salt, "salt", "",
		"cache salt of the tenant to delete; "+unsaltedTenant+" stands for requests without a salt")
	flags.StringVar(&c.model, "model", "", "name of the model to delete, as the MP servers report it or the pod map "+
		"names it")
	flags.BoolVar(&c.dryRun, "dry-run", false, "show what would be deleted, and change nothing")
	flags.BoolVar(&c.force, "force", false,
		"also release the matching pins and leases, delete keys that stay locked, and finish unverified if a "+
			"store that cannot be inspected, such as Redis, does not confirm its deletes")
	flags.BoolVar(&c.requireVerified, "require-verified", true,
		"exit with 1 unless every server and store was inspected after the deletes and nothing was found; "+
			"pass --require-verified=false for a store that cannot be inspected, such as Redis")
	return c.withYesFlag()
}

// filter returns the request fields that select the chunks, and their description. An empty flag is an error, because
// it usually comes from an unset shell variable.
func (c *purgeCommand) filter() (fields map[string]any, description string, err error) {
	bySalt := c.Flags().Changed("salt")
	byModel := c.Flags().Changed("model")
	switch {
	case bySalt && c.salt == "":
		return nil, "", usageErrorf("--salt is empty; to purge the requests without a salt, use --salt %s",
			unsaltedTenant)
	case byModel && c.model == "":
		return nil, "", usageErrorf("--model is empty; leave it out to purge a tenant in all models")
	case !bySalt && !byModel:
		return nil, "", usageErrorf("say what to purge with --salt, --model or both")
	case !utf8.ValidString(c.salt) || !utf8.ValidString(c.model): // JSON would carry a different name.
		return nil, "", usageErrorf("--salt and --model must be valid UTF-8")
	}
	fields = map[string]any{}
	var salt, model *string
	if bySalt {
		salt = new(c.salt)
		if c.salt == unsaltedTenant {
			*salt = ""
		}
		fields["cache_salt"] = *salt
	}
	if byModel {
		model = &c.model
		fields["model_name"] = c.model
	}
	return fields, describePurge(salt, model), nil
}

// describePurge names what a purge selects. A nil salt or model selects all.
func describePurge(salt, model *string) string {
	var parts []string
	if salt != nil && *salt == "" {
		parts = append(parts, "the tenant without a salt")
	} else if salt != nil {
		parts = append(parts, fmt.Sprintf("tenant %q", *salt))
	}
	if model != nil {
		parts = append(parts, fmt.Sprintf("model %q", *model))
	}
	return strings.Join(parts, " in ")
}

// purgeFinding is an obstacle or a warning of a purge.
type purgeFinding struct{ Reason, Subject, Detail, Advice string }

// purgeInspection is a storage that a purge has inspected through one server.
type purgeInspection struct {
	Server                    string `json:"instance_id"`
	Storage, Method, Location string
	StoreID                   string `json:"store_id"`
}

// purgePreview is the response of POST /cache/purge-preview.
type purgePreview struct {
	Keys, Bytes, Pins int64
	Model             string `json:"model_name"`
	Storages          []struct {
		Name        string
		Keys, Bytes int64
	}
	Obstacles []purgeFinding
}

// purgeReport is the response of GET /cache/purges/{id}.
type purgeReport struct {
	ID                  string `json:"purge_id"`
	Status, Phase       string
	Salt                *string `json:"cache_salt"`
	Model               *string `json:"model_name"`
	DeletedKeys         int64   `json:"deleted_keys"`
	DeletedBytes        int64   `json:"deleted_bytes"`
	LeftKeys            int64   `json:"left_keys"`
	ReleasedPins        int64   `json:"released_pins"`
	Obstacles, Warnings []purgeFinding
	Verified            bool
	Unverified          []string
	Scope               string
	Inspected           []purgeInspection
	InspectedOmitted    int    `json:"inspected_omitted"`
	FailureReason       string `json:"failure_reason"`
	Error               string
}

func (c *purgeCommand) run() error {
	body, what, err := c.filter()
	if err != nil {
		return err
	}
	if c.dryRun && c.requireVerified && c.Flags().Changed("require-verified") {
		return usageErrorf("--require-verified cannot be combined with --dry-run, which verifies nothing")
	}
	response, err := c.postQuery(replica.Servers, "/cache/purge-preview?consistency=linearizable", body)
	if isUnknownRoute(err) {
		return errors.New("this cluster cannot purge, because eviction is disabled")
	}
	if c.dryRun {
		return printResponse(c.clientCommand, response, err, func(w io.Writer, p purgePreview) {
			c.printPreview(w, what+p.storedAs(c.model), p)
		})
	}
	preview, err := decodeResponse[purgePreview](response, err)
	if err != nil {
		return err
	}
	if storedAs := preview.storedAs(c.model); storedAs != "" {
		what += storedAs
		body["model_name"] = preview.Model // Purge what the user confirms, even if the pod map changes.
	}
	if preview.Pins > 0 && !c.force {
		return fmt.Errorf("%s has %s, so nothing was deleted; release them with kvctrld unpin, or add --force",
			what, plural.Count(preview.Pins, "pin"))
	}
	if preview.Keys == 0 && preview.Pins == 0 {
		warnf(c.Command, "the index lists no chunk of %s; check the spelling if you expected some", what)
	} else if err := c.confirm("this permanently deletes %s: %s", what, preview.summary()); err != nil {
		return err
	}

	body["force"] = c.force
	body["event_id"] = c.newOperationID()
	report, err := decodeResponse[purgeReport](c.mutate(replica.Servers, http.MethodPost, purgesPath, body))
	if err != nil {
		return err
	}
	if response, err = c.follow(&report); err != nil {
		return err
	}
	printErr := printResponse(c.clientCommand, response, nil, func(w io.Writer, _ any) {
		report.print(w, what, c.requireVerified)
	})
	return errors.Join(printErr, c.outcome(&report, what))
}

// outcome returns the error with which the command ends after a finished purge, or nil.
func (c *purgeCommand) outcome(report *purgeReport, what string) error {
	switch {
	case report.FailureReason == "cancelled":
		return fmt.Errorf("purge of %s failed: it was cancelled", what)
	case report.Status != "completed":
		return fmt.Errorf("purge of %s failed: %s", what, report.Error)
	case c.requireVerified && !report.Verified:
		return fmt.Errorf("purge of %s is not verified; follow the hints and purge again, or accept that chunks "+
			"may remain with --require-verified=false", what)
	}
	return nil
}

// follow shows the progress of a purge until it has finished. It updates report, and returns the last response.
func (c *purgeCommand) follow(report *purgeReport) (response []byte, err error) {
	id := report.ID
	line := progressLine{stdout: unescaped(c.OutOrStdout()), stderr: c.ErrOrStderr()}
	defer line.clear()
	err = c.pollUntilDone(jobPollInterval, func() (finished bool, err error) {
		response, err = c.get(replica.Servers, purgesPath+"/"+url.PathEscape(id)+"?consistency=linearizable")
		if *report, err = decodeResponse[purgeReport](response, err); err != nil {
			return false, err
		}
		line.show(report.progress())
		return report.Status != "pending", nil
	})
	switch {
	case c.Context().Err() != nil:
		return nil, fmt.Errorf("the purge continues: run kvctrld events %s to see its progress", id)
	case err != nil:
		return nil, unknownOutcomeError(id, err)
	}
	return response, nil
}

// storedAs returns a remark to append to a served model name, or "" if the chunks are stored under the name itself.
func (p *purgePreview) storedAs(model string) string {
	if p.Model == "" || p.Model == model {
		return ""
	}
	return fmt.Sprintf(" (stored as %q)", p.Model)
}

func (p *purgePreview) summary() string {
	text := fmt.Sprintf("%s (%s)", plural.Count(p.Keys, "key"), bytesize.Format(p.Bytes))
	if p.Pins > 0 {
		text += " and " + plural.Count(p.Pins, "pin")
	}
	return text
}

func (c *purgeCommand) printPreview(w io.Writer, what string, p purgePreview) {
	if len(p.Storages) > 0 {
		row(w, "STORAGE", "KEYS", "SIZE")
		for _, storage := range p.Storages {
			row(w, storage.Name, storage.Keys, bytesize.Format(storage.Bytes))
		}
		row(w)
	}
	rowf(w, "a purge of %s would delete %s; nothing was changed", what, p.summary())
	if p.Pins > 0 && !c.force {
		row(w, "the pins need --force")
	}
	printFindings(w, "obstacle", p.Obstacles)
}

// progress summarizes a purge in one line.
func (r *purgeReport) progress() string {
	activity := map[string]string{
		"survey": "checking the index", "erase": "erasing token IDs", "verify": "inspecting the stores",
	}[r.Phase]
	return fmt.Sprintf("%s; %s deleted, %d left", cmp.Or(activity, "deleting"), plural.Count(r.DeletedKeys, "key"),
		r.LeftKeys)
}

// print prints the result of a finished purge.
func (r *purgeReport) print(w io.Writer, what string, requireVerified bool) {
	r.printInspected(w)
	summary := fmt.Sprintf("deleted %s (%s)", plural.Count(r.DeletedKeys, "key"), bytesize.Format(r.DeletedBytes))
	if r.ReleasedPins > 0 {
		summary += " and released " + plural.Count(r.ReleasedPins, "pin")
	}
	if r.LeftKeys > 0 {
		summary += "; " + plural.Count(r.LeftKeys, "key") + " left"
	}
	row(w, summary)
	printFindings(w, "obstacle", r.Obstacles)
	printFindings(w, "warning", r.Warnings)
	r.printUninspected(w)
	if r.Status == "completed" {
		outcome := "succeeded"
		if requireVerified && !r.Verified {
			outcome = "ended"
		}
		if len(r.Warnings) > 0 {
			outcome += " with " + plural.Count(int64(len(r.Warnings)), "warning")
		}
		if r.Verified {
			rowf(w, "purge of %s %s, and is verified", what, outcome)
		} else {
			rowf(w, "purge of %s %s, but is not verified, so some chunks may remain", what, outcome)
		}
		row(w, "verification covers "+r.Scope)
		row(w, "every replica has erased the token IDs that nothing else uses")
	}
	row(w, "engines keep the prompts in their own GPU and CPU caches until they restart")
	row(w, "earlier backups are not changed, and still contain the token IDs")
}

// printUninspected names the stores that the verification has missed, unless a warning has already explained why.
func (r *purgeReport) printUninspected(w io.Writer) {
	if r.Status != "completed" && r.Phase != "verify" {
		return // It never began, so nothing is wrong with the stores.
	}
	stores := slices.DeleteFunc(slices.Clone(r.Unverified), func(store string) bool {
		return slices.ContainsFunc(r.Warnings, func(f purgeFinding) bool {
			return f.Reason == "not_listed" && f.Subject == store
		})
	})
	if len(stores) > 0 {
		rowf(w, "not inspected after the deletes: %s", strings.Join(stores, ", "))
		row(w, "  hint: a disk needs its server and kvctrld agent, or kvctrld forget ID --storage if it has been "+
			"destroyed; other stores must be listable")
	}
}

// printInspected prints a table of what the purge has inspected.
func (r *purgeReport) printInspected(w io.Writer) {
	if len(r.Inspected) == 0 {
		return
	}
	row(w, "INSPECTED", "SERVER", "METHOD", "LOCATION", "STORE ID")
	for _, i := range r.Inspected {
		row(w, i.Storage, i.Server, i.Method, cmp.Or(i.Location, "-"), cmp.Or(i.StoreID, "-"))
	}
	if r.InspectedOmitted > 0 {
		rowf(w, "and %d more", r.InspectedOmitted)
	}
	row(w)
}

// printFindings prints one line for each finding, and each advice once after the findings that it applies to.
func printFindings(w io.Writer, label string, findings []purgeFinding) {
	printed := map[string]bool{}
	for _, first := range findings {
		if printed[first.Advice] {
			continue
		}
		printed[first.Advice] = true
		for _, finding := range findings {
			if finding.Advice == first.Advice {
				rowf(w, "%s: %s", label, finding.Detail)
			}
		}
		rowf(w, "  hint: %s", first.Advice)
	}
}
