package query

// Amend calls AmendOpenAPI.
//
// Deprecated: Use AmendOpenAPI.
func Amend(route string, operation map[string]any) { AmendOpenAPI(route, operation) }
