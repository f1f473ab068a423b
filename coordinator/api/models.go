package api

import (
	"cmp"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/routers"
)

// model is the amount stored for one combination of model, tenant, tags and world size. Keys and Bytes count every
// copy of every rank's part.
type model struct {
	engine
	Keys  int64 `json:"keys"`
	Bytes int64 `json:"bytes"`
	// RequestNames are the names that the pod map gives to the model or its adapter.
	RequestNames []string `json:"request_names,omitempty"`

	widths []int // bytes per chunk hash
}

// maxModels is the number of models that are listed and searched.
const maxModels = 1000

// models returns the stored models, those with the most keys first.
func (s *Server) models() []model {
	indexOf := map[engine]int{}
	all := []model{}
	for _, f := range s.opts.Directory.Chunks().Families() {
		e := engine{Model: f.Model, Salt: f.Salt, Tags: f.Tags, World: max(int(f.Ranks>>24&0xff), 1)}
		i, found := indexOf[e]
		if !found {
			i = len(all)
			indexOf[e] = i
			all = append(all, model{engine: e})
		}
		m := &all[i]
		m.Keys += f.Keys
		m.Bytes += f.Bytes
		if !slices.Contains(m.widths, f.Width) {
			m.widths = append(m.widths, f.Width)
		}
	}
	slices.SortFunc(all, func(a, b model) int {
		return cmp.Or(cmp.Compare(b.Keys, a.Keys), cmp.Compare(a.Model, b.Model), cmp.Compare(a.Salt, b.Salt),
			cmp.Compare(a.World, b.World), cmp.Compare(a.Tags, b.Tags))
	})
	return all[:min(len(all), maxModels)]
}

// modelList is the response of GET /directory/models.
type modelList struct {
	Models       []model  `json:"models"`
	EngineModels []string `json:"engine_models,omitempty"`
	// DeploymentTags lists the tags that a client may leave out of a pin or move. It is set only if a stored model has
	// one of them and all replicas match them, because an older leader would evict the chunks of such a pin.
	DeploymentTags []string `json:"deployment_tags,omitempty"`
}

func (s *Server) listModels(w http.ResponseWriter, _ *http.Request) error {
	list, pods := modelList{Models: s.models(), EngineModels: s.engineModels()}, s.opts.PodMap()
	for i := range list.Models {
		m := &list.Models[i]
		tag, _ := m.Tags.Get(routers.TagLoRA)
		m.RequestNames = pods.RequestNames(routers.Adapter(m.Model, tag))
		if m.Tags.WithoutDeployment() != m.Tags && s.opts.Directory.KnowsLevel4() {
			list.DeploymentTags = []string{chunks.TagRevision, chunks.TagKVDType}
		}
	}
	return s.WriteJSON(w, http.StatusOK, list)
}
