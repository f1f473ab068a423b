// Package formatlevel names the format levels from 6 on. Package registry exports levels 1 to 5, and explains how a
// level guards a feature. Later levels are declared here, so that adding one does not extend the public API.
package formatlevel

// Level6 is the format level of release 0.6.0. fsm/FORMATS.md lists what it adds.
const Level6 = 6
