package engines

import "github.com/kvctrl/kvctrl/routers"

// Texts is the former name of PrefixStore.
//
// Deprecated: Use PrefixStore.
type Texts = PrefixStore

// SpeaksFor calls SelfPublishedTiers.
//
// Deprecated: Use SelfPublishedTiers.
func (e *Engines) SpeaksFor(pod string) routers.Tiers { return e.SelfPublishedTiers(pod) }
