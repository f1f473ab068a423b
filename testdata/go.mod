// This file keeps the directory out of kvctrl's Go module, so that go install and go get do not download it.
module github.com/kvctrl/kvctrl/testdata
