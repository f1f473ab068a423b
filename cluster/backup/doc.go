// Package backup defines the backup file format, and writes backups on request and on a schedule.
//
// A backup is a Header that identifies its origin, followed by a Raft snapshot. fsm/FORMATS.md, "Backups",
// specifies the bytes, and docs/glossary.md defines the terms.
package backup
