package divergence

import (
	"fmt"
	"strings"
	"testing"
)

// ballots parses one word for each member. Its first letter is the digest, or "-" for none. The suffixes mean a
// non-voter (n), another scheme (s), and a member that knows that it has diverged (d).
func ballots(text string) (all []Ballot, quorum int) {
	voters := 0
	for i, token := range strings.Fields(text) {
		has := func(flag string) bool { return strings.Contains(token[1:], flag) }
		b := Ballot{Node: fmt.Sprint(i), Voter: !has("n"), Diverged: has("d")}
		if result := (Result{Index: 9, Scheme: 1, Digest: token[:1]}); result.Digest != "-" {
			if has("s") {
				result.Scheme++
			}
			b.Results = []Result{result}
		}
		if b.Voter {
			voters++
		}
		all = append(all, b)
	}
	return all, voters/2 + 1
}

// TestJudge tests that a replica is outvoted only if a quorum of voters, confirmed by at least two members, has another
// digest. Differing digests without such a majority are disputed. With nothing to compare, the check is inconclusive.
func TestJudge(t *testing.T) {
	// The first member is the one that judges.
	for text, want := range map[string]string{
		"A A A":     "agrees",
		"A A B":     "agrees",
		"A A -":     "agrees",
		"B A A":     "outvoted",
		"Bn A A -":  "outvoted",
		"B B A A A": "outvoted",
		"A - -":     "inconclusive",
		"A Bs Bs":   "inconclusive",
		"A Bd Bd":   "inconclusive",
		"A B":       "disputed",
		"A B -":     "disputed",
		"A B C":     "disputed",
		"B A A - -": "disputed",
		"B A - An":  "disputed",
		"Bn A":      "disputed",
		"Bn A An":   "outvoted",
	} {
		all, quorum := ballots(text)
		v, ok := judge(all[0], all[1:], quorum)
		got := "agrees"
		switch {
		case !ok:
			got = "inconclusive"
		case v.majority == nil:
			got = "disputed"
		case v.outvotes("0"):
			got = "outvoted"
		}
		if got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}
