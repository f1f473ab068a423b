"""The reasons why the two controllers answer differently, by step. A difference at any other step is a failure."""

FRESH = "LMCache asks for a full sync after every start of its own, which freezes the engine; kvctrld only after a loss"
MEMORY = "LMCache keeps nothing on disk and knows only what engines tell it again; kvctrld's state survives"
ADDRESS = "LMCache keeps the old address when a worker registers again; kvctrld takes the new one"
WORDS = "LMCache hides the worker's words behind a 500 of its own; kvctrld passes them on with a 502"

REASONS = {
    "start-sync": FRESH,
    "copy-lookup": "LMCache names only the holder that registered first; kvctrld names every holder",
    "check-finish": "LMCache stores no events, its check_finish always fails; kvctrld remembers each command",
    "copy-confirmed": "LMCache stores no events, and never asks whether a move's destination has the chunks",
    "move-disk": WORDS,
    "compress-unknown": "LMCache reports a success with 0 tokens; kvctrld reports that the command had no effect",
    "compress": WORDS,
    "decompress": WORDS,
    "decompress-plain": WORDS,
    "dead-peer": "LMCache sends the source to a peer that is gone; kvctrld looks first whether it answers",
    "clear": "kvctrld also reports the chunks that the engine keeps",
    "clear-disk": "LMCache clears nothing and says so with a 0; kvctrld names the locations that there are, with 404",
    "clear-unknown": "LMCache answers every failure with 500 and a text about ranks; kvctrld names the instance, with 404",
    "controller-kill": MEMORY,
    "controller-kill-sync": FRESH,
    "engine-restart-address": ADDRESS,
    "engine-restart-move": ADDRESS + ", so only kvctrld's move reaches the new process",
    "engine-restart-health": ADDRESS + ", and LMCache waits for ever",
    "engine-restart-clear": ADDRESS + ", and LMCache's socket to it is stuck since the health before",
    "end-sync": FRESH,
    "p2p-move": "LMCache has a proposal for moves, and no code yet",
    "p2p-move-back": "LMCache has a proposal for moves, and no code yet",
    "p2p-copy": "LMCache has a proposal for moves, and no code yet",
    "drain": "LMCache has no drain: what a server has in its memory or on its own disk is lost with it",
    "busy": "nobody kills LMCache's coordinator; a replica that is killed takes along what it has in memory",
    "replay": "LMCache's coordinator is what kvctrld is compared with",
}

# The same for what both answer after the same events, as patterns for "path field: LMCache's value, kvctrld's value".
GETS = {
    r'/metrics lmcache_coordinator_metadata_file_writes_total.*: ': "kvctrld has quotas and pins in its log, and no file for them",
    r"/directory/(keys|lookup).* access_count: ": "LMCache counts the reads of each rank's part of a chunk, kvctrld those of the chunk",
    r"/directory/stats blend table_size: ": "LMCache has a table for blend lookups, even if they are off",
}
GETS_FROM_0_6 = {
    r"/cache/pins\S* (total: 1, 2$|pins: )": "LMCache 0.6.0 lists one key for a pinned chunk; kvctrl lists one for each rank, as 0.5.7 does",
}
