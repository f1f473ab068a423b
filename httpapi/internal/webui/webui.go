// Package webui holds the web UI of both planes, and assembles it into one HTML document. See DESIGN.md.
package webui

import (
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"html"
	"io/fs"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/internal/telemetry/skipreason"
)

//go:embed assets
var assets embed.FS

// Document is the web UI of one plane. It needs no other resources.
type Document struct {
	html string
	// StyleSources and ScriptSources are the Content-Security-Policy sources that allow its style and its scripts.
	StyleSources, ScriptSources string
}

// HTML returns the document. With needsToken, it asks for an API token before it sends any request.
func (d Document) HTML(needsToken bool) []byte {
	return []byte(strings.Replace(d.html, "{{needsToken}}", strconv.FormatBool(needsToken), 1))
}

// New assembles the web UI. fleet is the name of the plane's instances in the navigation, and planeScript defines the
// JavaScript constant "plane" as the plane's name in GET /admin/status.
func New(fleet, planeScript, version string) Document {
	var style strings.Builder
	style.WriteString(read("third_party/uplot/uPlot.min.css"))
	for _, name := range glob("styles/*.css") {
		style.WriteString("\n" + read(name))
	}
	script := strings.Join([]string{
		// The licenses are in the document, so that every copy of the libraries includes them.
		"/* Preact\n" + read("third_party/preact/LICENSE") + "*/",
		"/* uPlot\n" + read("third_party/uplot/LICENSE") + "*/",
		read("third_party/uplot/uPlot.iife.min.js"),
		planeScript,
		"const moduleSources = " + literal(modules()) + ";",
		read("loader.js"),
	}, "\n")
	fill := strings.NewReplacer("{{version}}", html.EscapeString(version), "{{fleet}}", html.EscapeString(fleet),
		"{{style}}", style.String(), "{{script}}", script)
	return Document{
		html:          fill.Replace(read("index.html")),
		StyleSources:  hashSource(style.String()),
		ScriptSources: hashSource(script) + " blob:", // Only a script that is already running can create a blob.
	}
}

// modules returns the source of each ES module, by path.
func modules() map[string]string {
	advice := map[string]string{}
	for _, code := range []rest.Code{rest.CodeUnknownOutcome, rest.CodeTimeout, rest.CodeInterrupted, rest.CodeUnsent} {
		advice[string(code)] = rest.Kinds[code].Advice
	}
	sources := map[string]string{
		"generated/advice.js":       "export const adviceForPrograms = " + literal(advice) + ";",
		"main.js":                   read("main.js"),
		"preact":                    read("third_party/preact/preact.mjs"),
		"preact/hooks":              read("third_party/preact/hooks.mjs"),
		"generated/skip-reasons.js": "export const skipReasons = " + literal(skipreason.Explanations) + ";",
		"generated/plugin.js":       fmt.Sprintf("export const oldestSupported = %d;", pluginwire.OldestSupported),
	}
	for _, name := range glob("*/*.js") {
		sources[name] = read(name)
	}
	return sources
}

// literal returns a map as a JavaScript literal that is safe inside a script element.
func literal(m map[string]string) string { return string(must(json.Marshal(m))) }

func hashSource(text string) string {
	sum := sha256.Sum256([]byte(text))
	return "'sha256-" + base64.StdEncoding.EncodeToString(sum[:]) + "'"
}

func read(name string) string { return string(must(assets.ReadFile("assets/" + name))) }

func glob(pattern string) []string { return must(fs.Glob(must(fs.Sub(assets, "assets")), pattern)) }

func must[T any](value T, err error) T {
	if err != nil {
		panic("bug: web UI: " + err.Error())
	}
	return value
}
