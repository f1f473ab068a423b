package problem

// FailingStoresAdvice begins every remedy for L2StoresFailing.
const FailingStoresAdvice = "read the error in the server's log: restart a server that has not reconnected to its " +
	"storage, and shorten the model's path or the cache_salt if file names are too long; "

// The problems of L2 pools, quotas and pins.
var (
	L2StoresFailing = Storage.define(Type{
		Code: "l2_stores_failing", Severity: Urgent,
		Cause: "According to a server's `/metrics`, at least 1% of its recent L2 stores have failed or taken over " +
			"15 s",
		Remedy: FailingStoresAdvice + "if the storage is full, set --l2-limit",
		Alerts: []string{"KvctrlL2StoresFail"},
	})
	PoolOverLimit = Storage.define(Type{
		Code: "pool_over_limit", Severity: Urgent,
		NoticeIf: "no running server uses the pool", NoticeTime: rolloutTime,
		Cause:  "A pool exceeds its limit, and eviction has made no progress for 30 s",
		Remedy: "remove the cause that the message gives: docs/mp/reference/eviction.md#failures",
		Alerts: []string{"KvctrlEvictionStalled"},
	})
	PoolExpiryStalled = Storage.define(Type{
		Code: "pool_expiry_stalled", Severity: Urgent,
		Cause:  "Deletes of idle chunks fail or are not reported",
		Remedy: "remove the cause that the message gives: docs/mp/reference/eviction.md#failures",
		Alerts: []string{"KvctrlEvictionStalled"},
	})
	PoolOverCapacity = Storage.define(Type{
		Code: "pool_over_capacity", Severity: Urgent,
		NoticeIf: "no server uses the pool",
		Cause:    "A pool without a limit exceeds its declared capacity by over 10%",
		Remedy: "LMCache counts only what its running process has stored; to enforce the capacity, start all " +
			"replicas with --l2-limit declared",
		Alerts: []string{"KvctrlPoolOverCapacity"},
	})
	PoolLimitUnknown = Storage.define(Type{
		Code: "pool_limit_unknown", Severity: Urgent,
		Cause:  "The limit is `declared`, but the adapter declares no capacity",
		Remedy: "give the adapter a size: --l2-limit ADAPTER=SIZE",
		Alerts: []string{"KvctrlStorageMisconfigured"},
	})
	PoolLimitHeld = Storage.define(Type{
		Code: "pool_limit_held", Severity: Urgent,
		NoticeIf: "no server uses the pool",
		Cause:    "A pool holds over twice its limit, while a higher limit matches no pool",
		Remedy:   "correct or remove the unused limit on all replicas; kvctrld storage lists the pools",
		Alerts:   []string{"KvctrlStorageMisconfigured"},
	})
	PoolUnmanaged = Storage.define(Type{
		Code: "pool_unmanaged", Severity: Urgent,
		NoticeIf: "there is no limit, expiry or quota",
		Cause:    "LMCache cannot delete all that the pool's servers store",
		Remedy:   "change the servers' adapters: docs/mp/reference/pools.md#unmanaged-pools",
		Alerts:   []string{"KvctrlStorageMisconfigured"},
	})
	PoolSharedUndeclared = Storage.define(Type{
		Code: "pool_shared_undeclared", Severity: Urgent,
		NoticeIf: "there is no limit",
		Cause: "Several pools have one [store ID or endpoint](../mp/reference/pools.md#one-store-in-several-pools), " +
			"so a limit applies to each of them and not to the store",
		Remedy: `give all servers that use the store the same adapter type and "shared": true, and restart them`,
		Alerts: []string{"KvctrlStorageMisconfigured"},
	})
	PoolUnconfirmed = Storage.define(Type{
		Code: "pool_unconfirmed", Severity: Notice, NormalTime: settlingTime,
		Cause: "An agent cannot [confirm](../mp/reference/scan.md#confirming-a-directory) its directory, so the " +
			"limit misses the files that no event has reported. Or a server of a shared directory has no [store " +
			"ID](../mp/reference/pools.md#store-ids), so the limit may apply to the sum of several stores",
		Remedy: "no action needed if the server is idle; otherwise read the log of its agent",
	})
	PoolAmbiguous = Storage.define(Type{
		Code: "pool_ambiguous", Severity: Urgent, NormalTime: settlingTime,
		Cause: "A directory lacks the recent files of a server that should use it, so the pool is " +
			"[ambiguous](../mp/reference/pools.md#ambiguous-pools): scans correct nothing, and purges are not verified",
		Remedy: "run kvctrld agent next to each server, and give each store its own name in a file .kvctrl-store; " +
			"if the files were deleted by hand, run kvctrld scan --force",
	})
	PoolUnservedModels = Storage.define(Type{
		Code: "pool_unserved_models", Severity: Urgent,
		NoticeIf: "they take at most half of the limit",
		Cause: "The pool holds [models that this fleet has never " +
			"served](../mp/reference/eviction.md#unserved-models), which are not evicted",
		Remedy: "if no other fleet uses the store, start all replicas with --l2-evict-unserved MODEL; otherwise " +
			"give each fleet its own store, or a limit with room for both",
		Alerts: []string{"KvctrlStorageMisconfigured"},
	})
	L2LimitUnused = Storage.define(Type{
		Code: "l2_limit_unused", Severity: Notice, NormalTime: restartTime,
		Cause:  "An adapter type, name or pattern in `--l2-limit` matches no pool",
		Remedy: "correct the limit; kvctrld storage lists the pools and their adapters",
	})
	StorageSettingsDiffer = Storage.define(Type{
		Code: "storage_settings_differ", Severity: Urgent, NormalTime: rolloutTime, EarlyNotice: true,
		Cause: "A replica's `--l2-limit`, `--l2-max-idle` or `--l2-evict-unserved` differs from the leader's",
		Remedy: "the most lenient apply until all replicas have the same settings; if a replica will not return, " +
			"remove it with kvctrld leave",
		Alerts: []string{"KvctrlStorageMisconfigured"},
	})
	TenantOverQuota = Storage.define(Type{
		Code: "tenant_over_quota", Severity: Urgent,
		Cause:  "A tenant uses more than 1.5 times its quota",
		Remedy: "if the quota is too low, raise it now: kvctrld quota NAME SIZE",
	})
	PinsUnmatched = Storage.define(Type{
		Code: "pins_unmatched", Severity: Notice, NormalTime: restartTime,
		Cause: "Pins name a [model or world size](../mp/reference/pins.md#models-and-world-sizes) that no MP server " +
			"stores or runs, so they protect nothing",
		Remedy: "correct the name or the world size, and pin the prompts again",
	})
)

var prefixStoreDegraded = []string{"KvctrlPrefixStoreDegraded"}

// The problems of a replica's prefix store. A code is prefix_store_ followed by the store's condition.
var (
	PrefixStoreBudgetReached = PrefixStore.define(Type{
		Code: "prefix_store_budget_reached", Severity: Urgent,
		Cause: "The file has reached its budget. Chunks on the disks of " +
			"[departed servers](../mp/sizing.md#prefix-store) count too",
		Remedy: "raise --token-disk",
		Alerts: prefixStoreDegraded,
	})
	PrefixStoreDiskFull = PrefixStore.define(Type{
		Code: "prefix_store_disk_full", Severity: Urgent,
		Cause:  "The disk is too full for the file to grow",
		Remedy: "free up space on the disk that holds the data directory",
		Alerts: prefixStoreDegraded,
	})
	PrefixStoreDiskError = PrefixStore.define(Type{
		Code: "prefix_store_disk_error", Severity: Urgent,
		Cause: "Writes to the file fail, or it could not be synced",
		Remedy: "check the disk that holds the data directory, and restart the replica if the file could not be " +
			"synced",
		Alerts: prefixStoreDegraded,
	})
	PrefixStoreDiskSlow = PrefixStore.define(Type{
		Code: "prefix_store_disk_slow", Severity: Urgent,
		Cause:  "Token IDs arrive faster than the disk writes them",
		Remedy: "use a faster disk, or raise --token-memory to absorb bursts",
		Alerts: prefixStoreDegraded,
	})
	PrefixStoreDamaged = PrefixStore.define(Type{
		Code: "prefix_store_damaged", Severity: Urgent,
		Cause: "Token IDs failed their checksum, or a part of the file is " +
			"[missing](../mp/reference/prefix-store.md#damaged-files)",
		Remedy: "check the disk that holds the data directory; the replica fetches the lost token IDs from its " +
			"peers",
		Alerts: prefixStoreDegraded,
	})
	ParentsUnknown = PrefixStore.define(Type{
		Code: "parents_unknown", Severity: Notice, NormalTime: restartTime,
		Cause: "Over 1% of the cached chunks cannot be traced to the start of a prompt",
		Remedy: "kvctrl learns the missing token IDs from prompts sent to /query, /directory/match or a pin; if no " +
			"router sends them, pin your system prompts once",
	})
)
