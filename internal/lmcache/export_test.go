package lmcache

// TokenOf returns v as a Token.
func TokenOf(v int64) (t Token) {
	t.set(uint64(v), false)
	return t
}
