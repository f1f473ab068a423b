// Package tokens computes the chunk hashes of a prompt from its token IDs, exactly as LMCache's MP servers do. The
// package does no I/O. Package lmcache has the hashes of in-process mode, and the emulation of Python's hash.
package tokens
