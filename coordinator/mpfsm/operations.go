package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/registry"
)

// Operation returns a job as an operation. It is part of fsm.Plane.
func (p Plane) Operation(id string) (registry.Event, bool) {
	job, known := p.Directory.Job(id)
	if !known {
		return registry.Event{}, false
	}
	return jobview.Event(&job), true
}

// Operations returns the newest jobs that match a filter. It is part of fsm.Plane.
func (p Plane) Operations(filter registry.EventFilter, limit int) []registry.Event {
	jobs := p.Directory.NewestJobs(func(j *directory.Job) bool {
		return (filter.Kind == "" || filter.Kind == j.Kind) && (filter.State == "" || filter.State == jobview.State(j))
	}, limit)
	events := make([]registry.Event, len(jobs))
	for i := range jobs {
		events[i] = jobview.Event(&jobs[i])
	}
	return events
}
