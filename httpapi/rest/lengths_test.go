package rest

import (
	"strings"
	"testing"
)

var limitedSchema = Schema{
	{Name: "ids", Kind: KindInts, MaxItems: 3},
	{Name: "packed", Kind: KindString, MaxItems: 3},
}

const (
	fourIDs    = "too many ids in a single request (limit=3, got=4)"
	fourPacked = "too many token_ids in a single request (limit=3, got=4)"
)

// lengthCases maps a body to the error of CheckLengths.
var lengthCases = map[string]string{
	`{"ids":[1,2,3],"other":[1,2,3,4],"text":",,,,"}`: "",
	`{"other":{"ids":[1,2,3,4]}}`:                     "",
	`{"ids":[[1,2,3,4]]}`:                             "",
	`[1,2,3,4,5]`:                                     "",
	`{"other":?,"ids":[1,2,3,4]}`:                     "",
	`{"packed":"AAAAAAAA\r\n\/\/\/\/\u002b\u002bAA"}`: "",
	`{"packed":"AAAAAAAAAAAAAAA`:                      "",

	`{"ids":[1,2,3,4]}`:                       fourIDs,
	`{"ids":[1,2,3,4`:                         fourIDs,
	`{"ids":["]",2.0,true,"4"]}`:              fourIDs,
	`{"\u0069ds":[1,2,3,4]}`:                  fourIDs,
	`{"ids":[ ],"packed":"","ids":[1,2,3,4]}`: fourIDs,
	`{"ids":[1,2,3,4],"ids":[]}`:              fourIDs,
	"\ufeff {\n\"ids\" : [ 1 , 2 , 3 , 4 ] }": fourIDs,
	`{"packed":"AAAAAAAAAAAAAAAAAAAAAA=="}`:   fourPacked,
	`{"ids":[1,2,3,4,5,6],"other":1}`:         "too many ids in a single request (limit=3, got=6)",
}

func TestCheckLengths(t *testing.T) {
	for body, want := range lengthCases {
		got := ""
		if err := limitedSchema.CheckLengths([]byte(body)); err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("CheckLengths(%s) = %q, want %q", body, got, want)
		}
	}
}

// Neither parser may get past the limit in a body that CheckLengths accepts.
func FuzzCheckLengths(f *testing.F) {
	for body := range lengthCases {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		if limitedSchema.CheckLengths(body) != nil {
			return
		}
		scanned, _ := ScanObject(body, limitedSchema.Names(), 0, make([][]byte, 2), nil)
		parsed, _ := limitedSchema.Parse(body)
		if got := max(len(scanned), len(parsed["ids"].Ints)); got > 3 {
			t.Errorf("got %d integers from %q, want at most 3", got, body)
		}
	})
}

func TestParse_LimitsIntegersBeyondInt64(t *testing.T) {
	for count, wantErr := range map[int]bool{maxLargeInts: false, maxLargeInts + 1: true} {
		body := `{"ids":[` + strings.Repeat("9999999999999999999,", count) + `1]}`
		if _, err := (Schema{{Name: "ids", Kind: KindInts}}).Parse([]byte(body)); (err != nil) != wantErr {
			t.Errorf("%d large integers: got the error %v, want one: %t", count, err, wantErr)
		}
	}
}
