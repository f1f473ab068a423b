// Package rest is the HTTP server toolkit that both planes share. LMCache's controller and coordinator are FastAPI
// applications, so both planes need FastAPI's request validation and error format.
//
//   - Server listens, limits connections and body sizes, records metrics, recovers from panics and shuts down
//     gracefully (server.go, router.go, middleware.go, body.go).
//   - Schema validates a JSON body as pydantic does, and QueryOf validates query parameters. Both report errors as
//     Faults, which become FastAPI's 422 response (schema.go, coerce.go, query.go, faults.go).
//   - Problem is any other request error. Its Code determines the HTTP status and whether a retry is safe
//     (problem.go, codes.go).
//   - Server.WaitForConsistency implements the read consistency options (consistency.go).
//
// Usage:
//
//	s := rest.New(rest.Options{Name: "REST", Addr: ":9000", Node: node, Applied: fsm.Applied}.WithDefaults())
//	s.Handle(s.Router(mux.NewRouter(), endpoints))
//	err := s.Listen(nil)
//	err = s.Serve(ctx) // blocks until ctx is canceled and running requests have finished
//
// docs/glossary.md defines the terms.
package rest
