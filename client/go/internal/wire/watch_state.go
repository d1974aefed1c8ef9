package wire

// EncodeWatchState encodes a watch's saved state as all clients do: a msgpack map from each key to its digest, both as bytes.
func EncodeWatchState(digests map[string][16]byte) []byte {
	b := appendCollection(nil, markerFixMap, markerMap16, len(digests))
	for key, digest := range digests {
		b = appendBytes16(appendName(b, key), digest)
	}
	return b
}

// DecodeWatchState is the inverse of [EncodeWatchState].
func DecodeWatchState(state []byte) (map[string][16]byte, error) {
	r := &reader{rest: state}
	digests := map[string][16]byte{}
	for left := r.collection(markerFixMap, markerMap16); left > 0 && r.err == nil; left-- {
		key := readName(r)
		digests[key] = readBytes16(r)
	}
	return digests, r.finish()
}
