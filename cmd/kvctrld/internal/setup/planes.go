package setup

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// This file decides which planes a cluster serves, and on which port its clients reach it.
//
// A cluster that names no planes serves MP servers, and engines too if it has in-process=true. Its clients use the
// coordinator's port in either case.

const (
	controllerPlane  = "controller"
	coordinatorPlane = "coordinator"
)

func (c *cluster) namesController() bool { return slices.Contains(c.Planes, controllerPlane) }

func (c *cluster) hasCoordinator() bool {
	return len(c.Planes) == 0 || slices.Contains(c.Planes, coordinatorPlane)
}

// clientPort returns the REST port for clients and joining replicas. It does not change when the coordinator is added
// to a controller, because the routes and the CLI's JSON differ between the ports.
func (c *cluster) clientPort() int {
	if c.namesController() {
		return restPort
	}
	return coordinatorPort
}

// validatePlanes checks the names of the planes, and brings them into their canonical form.
func (c *cluster) validatePlanes() error {
	for i, text := range c.Planes {
		c.Planes[i] = strings.ToLower(strings.TrimSpace(text))
		if c.Planes[i] != controllerPlane && c.Planes[i] != coordinatorPlane {
			return fmt.Errorf("a plane is %q, want controller (for in-process engines) or coordinator (for MP servers)",
				text)
		}
	}
	slices.Sort(c.Planes)
	c.Planes = slices.Compact(c.Planes)
	if len(c.Agents) > 0 && !c.hasCoordinator() {
		return fmt.Errorf("agents need the coordinator: use --planes controller,coordinator, or remove %s",
			strings.Join(sortedKeys(c.Agents), ","))
	}
	return nil
}

// checkPlaneSettings reports a setting in c.config that contradicts the planes.
func (c *cluster) checkPlaneSettings() error {
	if len(c.Planes) > 0 && c.config.InProcess != c.namesController() {
		return errors.New("in-process contradicts the planes; remove it with --set in-process=, and choose with " +
			"--planes alone")
	}
	return nil
}

// warnOfLostPlane warns if the cluster has lost a plane, because a user may expect --planes to add one.
func (c *cluster) warnOfLostPlane(hadController, hadCoordinator bool) (warnings []string) {
	const format = "with these files, the replicas no longer serve %s; if you have any, run init again with " +
		"--planes controller,coordinator"
	switch {
	case hadCoordinator && !c.hasCoordinator():
		return []string{fmt.Sprintf(format, "MP servers")}
	case hadController && !c.namesController() && c.Kubernetes == "":
		return []string{fmt.Sprintf(format, "in-process engines")}
	}
	return nil
}
