// Package setup implements kvctrld init. It keeps a directory with the description of a cluster, its CA and its
// tokens, and derives from these one directory of files for each machine and client.
//
// A run prepares all files in memory before it writes any. Running it again without a change writes nothing, unless
// a certificate is due for renewal or the previous run was interrupted.
package setup

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"
)

// Request is what one run changes. Its lists have the syntax of the command's flags.
type Request struct {
	Planes     []string // controller, coordinator or both; replaces the earlier choice
	Replicas   []string // NAME=ADDRESS
	Agents     []string // NAME=ADDRESS
	Clients    []string // NAME=ROLE
	Settings   []string // SETTING=VALUE; an empty value restores the default
	SANs       []string // host names and IP addresses to add to the certificates
	Remove     []string // names of replicas, agents and clients, and SANs
	Kubernetes string   // NAMESPACE or NAMESPACE/NAME
	Renew      bool     // replace the certificates
	RotateCA   string   // a step of the rotation: start, switch or finish

	RemoveOtherReplicas bool     // remove the replicas that are not in Replicas
	Resolver            Resolver // for the replicas' host names; without it, all are assumed to have IPv4
}

// Result describes a successful run.
type Result struct {
	IsNew    bool     // whether the run has created the CA and the keys
	Changed  []Target // the directories whose files were created or changed
	Removed  []string // the names that were removed from the cluster
	Warnings []string

	// EnginePortsClosed is true if in-process engines cannot connect, although the user has not chosen the planes.
	EnginePortsClosed bool
	// CAExpires is true if the CA must be replaced soon. A warning has the details.
	CAExpires bool
}

// Target is a directory that the user hands to a machine or a client.
type Target struct {
	Name string
	Use  string // what to do with it
}

// InputError is an error in the request or in cluster.yaml.
type InputError struct{ error }

func (e InputError) Unwrap() error { return e.error }

func inputErrorf(format string, args ...any) error { return InputError{fmt.Errorf(format, args...)} }

// Run applies a request to the directory, which it creates if necessary. New certificates are valid from now.
func Run(dir string, r Request, now time.Time) (result Result, err error) {
	t, err := openTree(dir)
	if err != nil {
		return result, err
	}
	defer t.close()

	c, isNew, err := readCluster(t)
	if err != nil {
		return result, err
	}
	if r.RemoveOtherReplicas {
		if len(r.Replicas) == 0 {
			return result, inputErrorf("--remove-other-replicas needs --replica")
		}
		r.Remove = slices.Concat(r.Remove, c.otherReplicas(r))
	}
	if result.Warnings, err = c.update(t, r, isNew); err != nil {
		return result, InputError{err}
	}
	if isNew && (r.Renew || r.RotateCA != "") {
		return result, inputErrorf("%s is a new cluster, so it has no certificates to replace", dir)
	}

	ca, err := loadAuthority(t, isNew, r.RotateCA, now)
	if err != nil {
		return result, err
	}
	w := writer{tree: t, cluster: c, ca: ca, renew: r.Renew, now: now}
	if result.Changed, err = w.writeAll(isNew); err != nil {
		return result, err
	}
	if w.hasRenewed {
		result.Warnings = append(result.Warnings,
			"certificates that expire soon or have expired were renewed; the cluster needs the new files")
	}
	if warning := ca.expiryWarning(now); warning != "" {
		result.Warnings = append(result.Warnings, warning)
		result.CAExpires = true
	}
	result.IsNew = isNew
	result.Removed = r.Remove
	result.EnginePortsClosed = c.Kubernetes == "" && len(c.Planes) == 0 && !c.config.InProcess
	return result, t.commit()
}

// update applies a request to the cluster, and validates the outcome.
func (c *cluster) update(t *tree, r Request, isNew bool) (warnings []string, err error) {
	hadCoordinator := !isNew && c.hasCoordinator()
	if err = c.apply(t, r); err == nil {
		warnings, err = c.validate()
	}
	if err != nil {
		return warnings, err
	}
	hadWorkerPorts := !isNew && !hadClosedWorkerPorts(t)
	warnings = append(warnings, c.chooseIPVersion(r.Resolver, !hadWorkerPorts)...)
	if len(r.Planes) > 0 {
		warnings = append(warnings, c.warnOfLostPlane(hadWorkerPorts, hadCoordinator)...)
	}
	return warnings, nil
}

// writeAll schedules all files except those of the CA, and returns the targets whose files change.
func (w *writer) writeAll(isNew bool) (changed []Target, err error) {
	t := w.tree
	if err := errors.Join(w.loadSecrets(isNew), w.cluster.write(t)); err != nil {
		return nil, err
	}
	if _, err := t.read(".gitignore"); errors.Is(err, fs.ErrNotExist) {
		t.put(".gitignore", []byte("# This directory holds private keys and API tokens.\n*\n"))
	}
	targets, err := w.writeTargets()
	if err != nil {
		return nil, err
	}
	for _, target := range targets {
		if t.changes(target.Name) {
			changed = append(changed, target)
		}
	}
	return changed, nil
}
