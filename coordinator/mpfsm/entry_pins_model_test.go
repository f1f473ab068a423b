package mpfsm

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// modelPrompts have one chunk per letter, and share prefixes. A chunk is identified by the prefix that ends with it.
var modelPrompts = []string{"s", "sa", "sab", "sac", "sd", "x", "xy"}

// modelPin is an acknowledged lease or named pin.
type modelPin struct {
	id, prompt string
	named      bool
	until      int64 // Unix seconds, or 0 for a pin without a TTL
}

// pinModel runs random requests against a state machine and a naive model of the API's contract.
type pinModel struct {
	*pinFixture
	rand    *rand.Rand
	level14 bool
	now     int64
	pins    []*modelPin      // oldest first
	counts  map[string]int64 // chunk -> LMCache's pin count
	expired map[string]bool  // prompts with an expired lease or a moved pin that no release has been matched to
	late    [][]byte         // duplicates, and first attempts of requests whose retries succeeded
}

// TestPinObjects_MatchModel checks after every step that each acknowledged pin exists and protects its chunks, that
// nothing else is protected, and that neither late entries nor restores from snapshots change any of this. The
// runs upgrade to the format levels 5 and 14 at different steps, or not at all.
func TestPinObjects_MatchModel(t *testing.T) {
	seeds := uint64(40)
	if !testutil.Long() {
		seeds = 8
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			m := &pinModel{pinFixture: newPinFixture(t, 0), rand: rand.New(rand.NewPCG(seed, 4)),
				now: pinEpoch, counts: map[string]int64{}, expired: map[string]bool{}}
			m.follower = newReplica()
			m.apply(EncodeBindChunkSize(pinChunkSize))
			for _, prompt := range modelPrompts {
				m.report(directory.Store, prompt, m.now)
			}
			for step := range 300 {
				upgradeStep := 100 * int(seed%4) // 300 is never reached
				m.level5 = step >= upgradeStep
				m.level14 = step >= upgradeStep+100*int(seed/4%2)
				m.dir.Level, m.follower.plane.Directory.Level = m.level, m.level
				m.step()
				m.check()
			}
			if got, want := m.digest(), m.follower.digest(); got != want {
				t.Errorf("digest: got %v after restores, want %v as without them", got, want)
			}
		})
	}
}

func (m *pinModel) level() int {
	if m.level14 {
		return registry.Level14
	}
	return registry.Level13
}

// step performs one random operation.
func (m *pinModel) step() {
	prompt := modelPrompts[m.rand.IntN(len(modelPrompts))]
	id := fmt.Sprint("id", m.rand.IntN(5))
	until := m.now + 1 + m.rand.Int64N(30)
	switch op := m.rand.IntN(20); {
	case m.level14 && m.rand.IntN(4) == 0:
		m.changeByKeys(op < 13)
	case op < 2:
		m.pinCounted(prompt)
	case op < 4:
		m.pinObject(prompt, "", until)
	case op < 8:
		if m.rand.Int64N(2) == 0 {
			until = 0
		}
		m.pinObject(prompt, id, until)
	case op < 12:
		m.unpinPrompt(prompt)
	case op < 13:
		m.unpinID(id)
	case op < 14:
		m.forceDelete(prompt)
	case op < 16:
		m.now += m.rand.Int64N(10)
		m.expireLeases()
	case op < 19 && len(m.late) > 0:
		m.deliverLateEntry()
	default:
		m.restart()
	}
}

// find returns the newest pin that matches, or nil.
func (m *pinModel) find(match func(*modelPin) bool) *modelPin {
	for _, p := range slices.Backward(m.pins) {
		if match(p) {
			return p
		}
	}
	return nil
}

func (m *pinModel) remove(match func(*modelPin) bool) { m.pins = slices.DeleteFunc(m.pins, match) }

// pinCounted pins a prompt as LMCache does, which increments the count of each chunk.
func (m *pinModel) pinCounted(prompt string) {
	r := m.pinRequest(prompt, "", 0)
	m.pin(r, directory.PinOK)
	m.late = append(m.late, EncodePin(r))
	for i := range prompt {
		m.counts[prompt[:i+1]]++
	}
}

// changeByKeys pins or releases some chunks, which need not form a prompt.
func (m *pinModel) changeByKeys(release bool) {
	var named []string
	status := directory.PinNotFound
	for _, i := range m.rand.Perm(len(modelPrompts))[:1+m.rand.IntN(4)] {
		chunk := modelPrompts[i]
		named = append(named, chunk)
		switch {
		case !release:
			m.counts[chunk]++
			status = directory.PinOK
		case m.counts[chunk] > 0:
			m.counts[chunk]--
			status = directory.PinOK
		}
	}
	entry := m.keyCounts(release, named...)
	m.wantStatus(entry, status)
	m.late = append(m.late, entry)
}

// pinObject creates or extends a named pin, or an anonymous lease if id is empty. The request's first attempt is
// delayed, and its retry is applied.
func (m *pinModel) pinObject(prompt, id string, until int64) {
	p := m.find(func(p *modelPin) bool {
		if id == "" {
			return !p.named && p.prompt == prompt
		}
		return p.id == id
	})
	firstAttempt, retry := m.pinRequest(prompt, id, until), m.pinRequest(prompt, id, until)
	firstAttempt.Replace = m.level5 && id != "" && m.rand.IntN(2) == 0
	retry.Replace = firstAttempt.Replace
	// From level 5 on, a pin moves to a prompt that continues its own, or to any prompt if Replace is set.
	if p != nil && m.level5 && (retry.Replace || strings.HasPrefix(prompt, p.prompt)) {
		if p.prompt != prompt {
			m.expired[p.prompt] = true
		}
		p.prompt = prompt
	}
	if p != nil && p.prompt != prompt {
		m.pin(retry, directory.PinConflict)
		m.late = append(m.late, EncodePin(retry))
		return
	}
	result := m.pin(retry, directory.PinOK)
	m.late = append(m.late, EncodePin(firstAttempt), EncodePin(retry))
	switch {
	case p == nil:
		m.pins = append(m.pins, &modelPin{id: result.ID, prompt: prompt, named: id != "", until: until})
	case until == 0 || p.until == 0:
		p.until = 0
	default:
		p.until = max(p.until, until)
	}
}

// unpinPrompt releases a prompt without naming a pin. The release applies to the first of these that the prompt has:
// an anonymous lease, a counted pin, a named pin, or an expired lease. Otherwise it decrements the count of each chunk.
func (m *pinModel) unpinPrompt(prompt string) {
	firstAttempt, r := m.releasePrompt(prompt), m.releasePrompt(prompt)
	target := m.find(func(p *modelPin) bool { return !p.named && p.prompt == prompt })
	ownsCounted := strings.HasPrefix(r.ID, "counted-") // which prompt owns a count is not a part of the model
	if target == nil && !ownsCounted {
		target = m.find(func(p *modelPin) bool { return p.prompt == prompt })
	}
	status := directory.PinNotFound
	switch {
	case target != nil:
		status = directory.PinOK
		m.remove(func(p *modelPin) bool { return p == target })
		m.late = append(m.late, EncodeRelease(firstAttempt))
	case m.expired[prompt] && !ownsCounted:
		delete(m.expired, prompt)
	default:
		for i := range prompt {
			if m.counts[prompt[:i+1]] > 0 {
				m.counts[prompt[:i+1]]--
				status = directory.PinOK
			}
		}
	}
	m.release(r, status)
	m.late = append(m.late, EncodeRelease(r))
}

func (m *pinModel) unpinID(id string) {
	hasID := func(p *modelPin) bool { return p.id == id }
	status := directory.PinNotFound
	if m.find(hasID) != nil {
		status = directory.PinOK
	}
	m.late = append(m.late, EncodeRelease(m.releaseByID(id)))
	m.release(m.releaseByID(id), status)
	m.remove(hasID)
}

func (m *pinModel) forceDelete(prompt string) {
	r := m.releaseKeys(prompt, directory.ReleaseForced)
	m.release(r, directory.PinOK)
	m.late = append(m.late, EncodeRelease(r))
	m.remove(func(p *modelPin) bool { return p.prompt == prompt })
	for i := range prompt {
		delete(m.counts, prompt[:i+1])
	}
}

func (m *pinModel) expireLeases() {
	m.expire(m.now)
	m.remove(func(p *modelPin) bool {
		expired := p.until != 0 && p.until <= m.now
		if expired {
			m.expired[p.prompt] = true
		}
		return expired
	})
}

// deliverLateEntry applies an old entry. Its only permitted effect is to recreate a lease that has already expired.
func (m *pinModel) deliverLateEntry() {
	recent := m.late[max(len(m.late)-20, 0):]
	m.apply(recent[m.rand.IntN(len(recent))])
	_, objects := m.dir.PinObjects("", "", 0, 100)
	for _, prompt := range modelPrompts {
		recreated := slices.ContainsFunc(objects, func(o directory.PinInfo) bool {
			return o.Until != 0 && o.Until <= m.now && o.Prompt == directory.DigestPrompt(promptOf(prompt))
		})
		if recreated {
			m.expired[prompt] = true
		}
	}
	m.expire(m.now)
}

// check compares the state machine with the model.
func (m *pinModel) check() {
	m.t.Helper()
	// For each chunk, these are the number of pins without a TTL and the latest expiry of a lease.
	counts, expiries := maps.Clone(m.counts), map[string]int64{}
	for _, p := range m.pins {
		if got, ok := m.dir.PinByID(p.id); !ok || got.Until != p.until || got.Chunks != len(p.prompt) {
			m.t.Fatalf("acknowledged pin: got %+v, want %+v", got, *p)
		}
		for i := range p.prompt {
			chunk := p.prompt[:i+1]
			if p.until == 0 {
				counts[chunk]++
			} else {
				expiries[chunk] = max(expiries[chunk], p.until)
			}
		}
	}
	if got, want := m.dir.LeasedBytesByTenant()["t"], int64(pinChunkBytes*len(expiries)); got != want {
		m.t.Fatalf("leased bytes: got %d, want %d", got, want)
	}

	_, page := m.dir.Pins("", "", 0, 100)
	listed := map[string]directory.Pin{}
	for _, pin := range page {
		listed[string(pin.Hash)] = pin
	}
	numKeys := 0
	for _, chunk := range modelPrompts {
		keys := keysOfPrompt(chunk, pinChunkSize)
		key := keys[len(keys)-1]
		want := counts[chunk]
		if expiries[chunk] != 0 {
			want++ // All leases of a chunk count as one pin.
		}
		row := listed[string(key.Hash)]
		if got := m.dir.Pinned(key); got != want || row.Count != counts[chunk] || row.Until != expiries[chunk] {
			m.t.Fatalf("chunk %q: got pin count %d, listed with count %d until %d; want %d, %d and %d",
				chunk, got, row.Count, row.Until, want, counts[chunk], expiries[chunk])
		}
		if want > 0 {
			numKeys += testScope.World
		}
	}
	if len(page) != numKeys {
		m.t.Fatalf("got %d listed keys, want %d", len(page), numKeys)
	}
	if !m.level5 || numKeys == 0 { // from level 5 on, a chunk with a lease and a pin counts against both limits
		m.wantUsage(numKeys)
	}
}
