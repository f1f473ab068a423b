package httpapi

// Deprecated: Use ShutdownGracePeriod.
const LastWords = ShutdownGracePeriod
