package purge

import "testing"

func TestExplain_GivesAReplacedStoreOneRemedy(t *testing.T) {
	const cause, remedy = "a has returned with another store", "erase it; then run kvctrld forget a --storage"
	got := Explain([]Finding{
		{Reason: NotListed, Subject: "a/fs", Error: cause + "; " + remedy},
		{Reason: NotListed, Subject: "b/fs", Error: "through b: timeout; no agent"},
	})
	if got[0].Detail != "a/fs: "+cause || got[0].Advice != remedy {
		t.Errorf("got %+v for a replaced store, want only its own cause and remedy", got[0])
	}
	if got[1].Advice != inspectionAdvice {
		t.Errorf("got the advice %q for a failed scan, want %q", got[1].Advice, inspectionAdvice)
	}
}
