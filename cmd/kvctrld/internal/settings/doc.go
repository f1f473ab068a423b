// Package settings loads the configuration of kvctrld serve and kvctrld coordinator from flags, environment variables
// and a YAML file.
//
// settingsTable defines each setting once. Its flag, YAML key, environment variable and reference entry all derive
// from that definition, so a new setting needs only an entry in its group: table.go has the common groups, engines.go
// those for in-process engines, and mp.go and l2.go those for MP servers.
package settings
