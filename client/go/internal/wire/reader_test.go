package wire

import (
	"bytes"
	"encoding/hex"
	"errors"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"
)

func unhex(digits string) []byte {
	decoded, err := hex.DecodeString(strings.ReplaceAll(digits, " ", ""))
	if err != nil {
		panic(err)
	}
	return decoded
}

// mutate changes a body at one place, often to a header that announces far more than follows.
func mutate(random *rand.Rand, body []byte) []byte {
	at := random.IntN(len(body))
	switch random.IntN(4) {
	case 0:
		return body[:at+1]
	case 1:
		headers := []string{"ddffffffff", "dfffffffff", "c6ffffffff", "dbffffffff", "c9ffffffff", "dcffff", "919191919191"}
		return slices.Insert(body, at, unhex(headers[random.IntN(len(headers))])...)
	default:
		body[at] = byte(random.Uint32())
		return body
	}
}

func TestDamagedMessagesCauseNoPanicAndNoHugeAllocation(t *testing.T) {
	const seed, rounds, mostBytesEach = 52, 40, 32 << 10
	random, accepted := rand.New(rand.NewPCG(seed, 0)), 0
	for _, v := range loadVectors(t) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range rounds {
			body := slices.Clone(v.surplus[HeaderBytes:])
			for range 1 + random.IntN(3) {
				body = mutate(random, body)
			}
			if _, _, err := recode(v.Message, body); err == nil {
				accepted++
			} else if !errors.Is(err, ErrMalformed) {
				t.Fatalf("seed %d, %x: %v", seed, body, err)
			}
			_, _ = DecodeLayout(body)
			_, _ = DecodeWatchState(body)
		}
		runtime.ReadMemStats(&after)
		if each := (after.TotalAlloc - before.TotalAlloc) / rounds; each > mostBytesEach {
			t.Errorf("seed %d: each damaged copy of %s has allocated %d bytes", seed, v.name, each)
		}
	}
	if accepted == 0 {
		t.Error("no input has reached the end of the decoder")
	}
}

func TestSurplusFieldsOfEveryMsgpackTypeAreSkipped(t *testing.T) {
	values := []string{
		"00", "ff", "c0", "c2", "cc01", "cd0001", "ce00000001", "cf0000000000000001", "d0ff", "d1ffff", "d2ffffffff", "d3ffffffffffffffff",
		"ca00000000", "cb0000000000000000", "a161", "d90161", "da000161", "db0000000161", "c40161", "c5000161", "c60000000161",
		"d40161", "d5016161", "d801" + strings.Repeat("61", 16), "c7010161", "c800010161", "c9000000010161",
		"9100", "dc000100", "dd0000000100", "810000", "de00010000", "df000000010000", strings.Repeat("91", 1000) + "00",
	}
	for _, value := range values {
		// A counter has the surplus, and the fields after it must still be found.
		response, err := DecodeResponse(unhex("98 11 01 94 02 c2 07" + value + "c0 c3 03 00 02"))
		if merged, ok := response.(*MergedResponse); err != nil || !ok || merged.Needed != 2 {
			t.Errorf("%s: %+v, %v", value, response, err)
		}
	}
}

func TestNumbersAreAcceptedInEveryFormButOnlyInRange(t *testing.T) {
	forms := map[string]bool{
		"07": true, "cf0000000000000007": true, "d007": true, "d30000000000000007": true,
		"ff": false, "d0f9": false, "cf0000000100000007": false, "ca40e00000": false, "c0": false,
	}
	for form, isValid := range forms {
		response, err := DecodeResponse(unhex("93 01 01 92 04" + form))
		if (err == nil) != isValid || isValid && response.(*ErrorResponse).Error.(*OverloadedError).RetryAfterMs != 7 {
			t.Errorf("%s: %+v, %v", form, response, err)
		}
	}
}

func TestEndlessNestingIsRefused(t *testing.T) {
	wrapper := unhex("93 17 c410" + strings.Repeat("00", 16))
	if _, err := DecodeResponse(slices.Concat(unhex("93 01 01"), bytes.Repeat(wrapper, 100), unhex("91 06"))); err == nil {
		t.Error("an error within a hundred errors was accepted")
	}
}

func TestAWatchStateIsAMapOfBytes(t *testing.T) {
	saved, digests := unhex("81 c401 6b c410 01"+strings.Repeat("00", 15)), map[string][16]byte{"k": {1}}
	if decoded, err := DecodeWatchState(saved); err != nil || !maps.Equal(decoded, digests) {
		t.Errorf("decoded as %v, %v", decoded, err)
	}
	if encoded := EncodeWatchState(digests); !bytes.Equal(encoded, saved) {
		t.Errorf("encoded as %x", encoded)
	}
}
