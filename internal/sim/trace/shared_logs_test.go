package trace

import (
	"fmt"
	"strings"
	"testing"
)

func TestReadFiles_SeparatesServersThatShareADirectory(t *testing.T) {
	log := func(seconds ...int) (text string) {
		for _, second := range seconds {
			text += lookup(second, "m", "0xa")
		}
		return text
	}
	inTree(t, map[string]string{
		"all/lookup_hashes_1.jsonl": log(0, 20), "all/lookup_hashes_3.jsonl": log(21, 60),
		"all/lookup_hashes_2.jsonl": log(5, 40), "all/lookup_hashes_4.jsonl": log(41, 65),
		"one/lookup_hashes_1.jsonl": log(0, 30), "one/lookup_hashes_2.jsonl": log(29, 60),
	})
	for dir, want := range map[string]string{"all": "[0 1 0 0 1 1 0 1] 1", "one": "[0 0 0 0] 0"} {
		trace, err := ReadFiles(t.Context(), []string{dir}, Format{}, nil)
		if err != nil {
			t.Fatal(err)
		}
		var servers []int32
		for _, request := range trace.Requests {
			servers = append(servers, request.Server)
		}
		if got := fmt.Sprint(servers, strings.Count(fmt.Sprint(trace.Notes), "overlap in time")); got != want {
			t.Errorf("%s: got the servers and the number of notes %s, want %s", dir, got, want)
		}
	}
}
