package servers

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// This file declares what each part of the package reads from the directory. *directory.Directory implements all of
// these interfaces. None of them can apply an entry: the package changes the directory only through the log.

// serverFinder looks up the registration of an MP server.
type serverFinder interface {
	// Server returns the registration of the server with the given ID.
	Server(id string) (server directory.Server, registered bool)
}

// jobTableView is the part of the directory that holds the replicated moves, drains and warm-ups.
type jobTableView interface {
	// KnowsLevel4 reports whether the cluster has reached format level 4, from which on jobs are replicated.
	KnowsLevel4() bool
	// Job returns the job with the given ID.
	Job(id string) (directory.Job, bool)
	// ActiveJobs returns the jobs that are running or still mark their server.
	ActiveJobs() []directory.Job
	// NewestJobs returns the newest jobs for which match is true, at most limit.
	NewestJobs(match func(*directory.Job) bool, limit int) []directory.Job
}

// level3View is the read-only view of the directory that level3Jobs uses. A copy mark is the record of a drain or
// warm-up in a server's registration metadata.
type level3View interface {
	serverFinder
	jobTableView
	// Process returns the identity of a server's current process.
	Process(id string) (process directory.ServerProcess, registered bool)
	// MarkedServers returns the IDs of the servers that are marked as draining, drained or warming.
	MarkedServers() []string
	// ResumableCopyMarks returns the former marks of the servers that have registered again without a restart.
	ResumableCopyMarks() map[string]directory.CopyMark
	// DetachedCopyMark returns the mark that a server had when its previous registration ended.
	DetachedCopyMark(id string) directory.CopyMark
}
