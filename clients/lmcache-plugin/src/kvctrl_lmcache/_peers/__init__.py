"""Reads from peers: a request that misses waits while its ranks copy the chunks from another engine into their CPU caches.

A read promises nothing. It fills the cache as a move does, and the ordinary lookup and load follow. So a request can stop waiting
at any time, and an abort needs no cleanup.
"""
