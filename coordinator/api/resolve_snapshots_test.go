package api

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// The engine plugin stores the snapshot longSnapshot as repository, and leaves shortSnapshot unchanged.
const repository = "meta-llama/Llama-3.1-8B-Instruct"

var (
	shortSnapshot = "/hub/models--meta-llama--Llama-3.1-8B-Instruct/snapshots/" + strings.Repeat("0e", 20)
	longSnapshot  = "/home/ubuntu/.cache/huggingface" + shortSnapshot
)

// runEngine makes the replica see an engine on the server b.
func (f *namedFleet) runEngine(model string) {
	table := f.r.dir.Attached()
	table.Track("b")
	table.Set("b", []attached.Engine{{Model: model, World: 1}}, 0)
}

func (f *namedFleet) wantPurgeModel(name, want string) {
	f.t.Helper()
	if got, _ := f.r.api.resolvePurgeModel(name); got != want {
		f.t.Errorf("a purge of %q: got the model %q, want %q", name, got, want)
	}
}

func TestSnapshots_EveryRouteFindsTheStoredName(t *testing.T) {
	for name, tt := range map[string]struct{ models, asked, stored string }{
		"a served name":             {longSnapshot + ": llama", "llama", repository},
		"the path":                  {"x: y", longSnapshot, repository},
		"the path with a slash":     {"x: y", longSnapshot + "/", repository},
		"the repository, as served": {longSnapshot + ": " + repository, repository, repository},
		"the repository beside it":  {longSnapshot + ": llama", repository, repository},
		"both are in the map":       {longSnapshot + ": llama, " + repository + ": llama", "llama", repository},
		"without the plugin":        {longSnapshot + ": llama", "llama", longSnapshot},
		"a short path":              {shortSnapshot + ": llama", "llama", shortSnapshot},
	} {
		t.Run(name, func(t *testing.T) {
			podMap := fmt.Sprintf("models: {%s}\nservers: {a: {pods: [e:1]}, b: {pods: [e:2]}}", tt.models)
			withPodMap(t, podMap, func(t *testing.T, f *namedFleet) {
				prompt, world, stored := sequence(8), `,"world_size":1`, fmt.Sprintf(`"model_name":%q`, tt.stored)
				f.emit(directory.Store, "a", tt.stored, 1, prompt)

				f.request("POST /query", tt.asked, prompt, "", 200, `"e:1":{"longest_matched":8`)
				for _, route := range []string{"lookup", "match", "diagnose"} {
					f.request("POST /directory/"+route, tt.asked, prompt, world, 200, `"instance_id":"a"`)
				}
				f.wantBody("/directory/models?model_name="+url.QueryEscape(tt.asked), stored)
				f.wantPurgeModel(tt.asked, tt.stored)

				f.request(routePin, tt.asked, prompt, "", 200)
				f.wantPinned(tt.stored, 1, prompt, true)
				f.wantBody("/cache/pins?model_name="+url.QueryEscape(tt.asked), `"total":2`)
				f.request(routeUnpin, tt.asked, prompt, "", 200)
				f.wantPinned(tt.stored, 1, prompt, false)

				f.request("POST /cache/delete", tt.asked, prompt, `,"instance_id":"a"`+world, 200)
				if sent := f.sentToServers("DELETE"); !strings.Contains(sent, tt.stored) {
					t.Errorf("got the deletes %s, want those of %s", sent, tt.stored)
				}
			})
		})
	}
}

// The plugin leaves this path unchanged, so the repository's chunks belong to other engines.
func TestSnapshots_ShortPathDoesNotStandForItsRepository(t *testing.T) {
	withPodMap(t, "models: {"+shortSnapshot+": llama}\nservers: {a: {pods: [e:1]}}", func(t *testing.T, f *namedFleet) {
		f.emit(directory.Store, "a", repository, 1, sequence(8))
		f.request("POST /query", "llama", sequence(8), "", 404)
		f.wantPurgeModel("llama", shortSnapshot)
	})
}

func TestSnapshots_PinBeforeTheFirstStore(t *testing.T) {
	for running, want := range map[string]string{"": repository, repository: repository, longSnapshot: longSnapshot} {
		withPodMap(t, "models: {"+longSnapshot+": llama}\nservers: {}", func(t *testing.T, f *namedFleet) {
			prompt := sequence(8)
			if running != "" {
				f.runEngine(running)
			}
			f.request(routePin, "llama", prompt, "", 200)
			f.wantPinned(want, 1, prompt, true)

			f.runEngine(repository) // The engine gets the plugin.
			f.request(routeUnpin, "llama", prompt, "", 200)
			f.wantPinned(want, 1, prompt, false)
		})
	}
}

// Some engines have stored the snapshot under its path, and others under its short name.
func TestSnapshots_BothNamesHaveChunks(t *testing.T) {
	podMap := "models: {" + longSnapshot + ": llama}\nservers: {a: {pods: [e:1]}, b: {pods: [e:2]}}"
	withPodMap(t, podMap, func(t *testing.T, f *namedFleet) {
		old, recent, unseen := sequence(8), sequence(9)[1:], sequence(10)[2:]
		f.emit(directory.Store, "b", longSnapshot, 1, old)
		f.emit(directory.Store, "a", repository, 1, recent)
		f.r.dir.Attached().Forget("b") // The engine without the plugin has stopped.
		for _, route := range []string{"POST /directory/match", "POST /directory/lookup"} {
			f.request(route, "llama", old, `,"world_size":1`, 200, `"instance_id":"b"`)
			f.request(route, "llama", recent, `,"world_size":1`, 200, `"instance_id":"a"`)
		}
		f.request("POST /query", "llama", recent, "", 200, `"e:1"`)
		f.request(routePin, "llama", unseen, "", 200)
		f.wantPinned(repository, 1, unseen, true)

		f.wantPurgeModel("llama", "") // It is refused, because it would miss one of them.
		f.wantPurgeModel(longSnapshot, longSnapshot)
	})
}
