package setup

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

// This file derives the replicas' settings, and validates them.

// settingMap holds settings of kvctrld serve by flag name.
type settingMap map[string]string

var (
	// managedSettings must match the certificates and the other directories, or differ between replicas.
	managedSettings = strings.Fields("node-id peer-addr peer-advertise advertise-url join join-ca bootstrap-expect " +
		"no-vote port auth-file token-file api-key-file tls-cert tls-key tls-ca peer-tls-cert peer-tls-key peer-tls-ca")

	// settingsWithPairs have values such as 500GiB,s3=10TiB.
	settingsWithPairs = []string{"l2-limit", "monitor-ports", "hash"}

	// variableSource is how a replica's messages name the source of a value. The user of init has set no variable.
	variableSource = regexp.MustCompile(`(?m)^environment KVCTRL_\w+: `)

	// coordinatorFlag is how a replica's messages advise serving MP servers.
	coordinatorFlag = regexp.MustCompile(`--coordinator-port( 9300)?`)
)

// settingName returns the flag name of a setting that is spelled as a flag, a variable or a key of the config file.
func settingName(key string) string {
	name := strings.TrimLeft(strings.TrimSpace(key), "-")
	if o := settings.Serve.FindOption(strings.TrimPrefix(name, "KVCTRL_")); o != nil {
		return o.Name
	}
	return name // validateSettings rejects it.
}

func variableName(setting string) string {
	return "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(setting, "-", "_"))
}

// splitSettings splits arguments such as a=1,b=2 into their settings, as Helm does. Other commas are part of a value.
func splitSettings(arguments ...string) (pairs []string) {
	for _, argument := range arguments {
		var current string
		for i, part := range strings.Split(argument, ",") {
			key, _, isPair := strings.Cut(part, "=")
			name := settingName(key)
			mayBeMisspelled := namePattern.MatchString(name) && !slices.Contains(settingsWithPairs, current)
			isSetting := settings.Serve.FindOption(name) != nil || mayBeMisspelled
			startsSetting := isPair && isSetting
			if i == 0 || startsSetting {
				pairs = append(pairs, part)
				current = name
			} else {
				pairs[len(pairs)-1] += "," + part
			}
		}
	}
	return pairs
}

// mergeSettings returns the settings of all layers under their flag names. A later layer overrides an earlier one, and
// an empty value removes a setting.
func mergeSettings(layers ...map[string]string) (settingMap, error) {
	merged := settingMap{}
	for _, layer := range layers {
		seen := map[string]bool{}
		for _, key := range sortedKeys(layer) {
			name := settingName(key)
			if seen[name] {
				return nil, fmt.Errorf("the setting %s is given twice", name)
			}
			seen[name] = true
			merged[name] = layer[key]
			if layer[key] == "" {
				delete(merged, name)
			}
		}
	}
	return merged, nil
}

// replicaSettings returns all settings in a replica's replica.env.
func (c *cluster) replicaSettings(name string) settingMap {
	const etc = "/etc/kvctrl/"
	all := settingMap{
		"node-id":          name,
		"peer-addr":        hostPort("0.0.0.0", peerPort),
		"peer-advertise":   hostPort(c.Replicas[name], peerPort),
		"coordinator-port": strconv.Itoa(coordinatorPort),
		"join":             c.urls(c.clientPort()),
		"bootstrap-expect": strconv.Itoa(len(c.Replicas)), // A replica that finds a cluster joins it instead.

		"in-process": strconv.FormatBool(c.namesController()),

		"auth-file":     etc + "tokens.yaml",
		"token-file":    etc + "replica.token",
		"api-key-file":  etc + "api.key",
		"tls-cert":      etc + "replica.crt",
		"tls-key":       etc + "replica.key",
		"join-ca":       etc + "ca.crt",
		"peer-tls-cert": etc + "replica.crt",
		"peer-tls-key":  etc + "replica.key",
		"peer-tls-ca":   etc + "ca.crt",
	}
	if !c.hasCoordinator() {
		all["coordinator-port"] = "0" // The systemd unit would open it.
		delete(all, "api-key-file")
	}
	if len(c.Replicas) == 1 {
		delete(all, "join") // It would wait for a cluster at that URL.
	}
	maps.Copy(all, c.Settings)
	return all
}

// validateSettings loads c.config from the variables that a replica will get, and checks it as the replica will.
func (c *cluster) validateSettings() (warnings []string, err error) {
	for _, name := range sortedKeys(c.Settings) {
		value := c.Settings[name]
		if err := validateSetting(name, value); err != nil {
			return nil, err
		}
		if len(splitSettings(name+"="+value)) > 1 {
			warnings = append(warnings, fmt.Sprintf("%s is %q, which looks like several settings; give each its own "+
				"line in %s", name, value, clusterFile))
		}
	}
	var environ []string
	for name, value := range c.replicaSettings(sortedKeys(c.Replicas)[0]) {
		if name != "api-key-file" { // Parse would read it, and it exists only on the replicas.
			environ = append(environ, variableName(name)+"="+value)
		}
	}
	if c.config, err = settings.Serve.Parse(nil, environ); err != nil {
		return nil, errors.New(forInit(err.Error()))
	}
	if err := c.checkPlaneSettings(); err != nil {
		return nil, err
	}
	if ip, err := netip.ParseAddr(c.config.Host); err == nil && !ip.IsUnspecified() && len(c.Replicas) > 1 {
		return nil, fmt.Errorf("host is %s, which cannot be the address of every replica; set it in "+
			"/etc/default/kvctrld on each, or set advertise-host for a load balancer", ip)
	}
	for _, warning := range c.config.Warnings {
		warnings = append(warnings, forInit(warning))
	}
	return warnings, c.config.CheckAddresses()
}

// forInit rewrites a replica's message about its settings for the user of init.
func forInit(message string) string {
	return coordinatorFlag.ReplaceAllString(variableSource.ReplaceAllString(message, ""),
		"--planes controller,coordinator")
}

// validateSetting checks that a setting can be written to every replica's environment file.
func validateSetting(name, value string) error {
	switch {
	case settings.Serve.FindOption(name) == nil:
		return settings.Serve.UnknownKeyError(name)
	case name == "coordinator-port":
		return errors.New("coordinator-port cannot be set, because init manages it; open or close it with --planes")
	case slices.Contains(managedSettings, name):
		return fmt.Errorf("%s cannot be set for the whole cluster, because init manages it; "+
			"to override it on one replica, use /etc/default/kvctrld there", name)
	case !utf8.ValidString(value) || strings.Contains(value, "'") || strings.ContainsFunc(value, unicode.IsControl):
		return fmt.Errorf("%s is %q, want one line of UTF-8 without single quotes", name, value)
	}
	return nil
}
