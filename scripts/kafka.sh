#!/bin/sh
# Tests kvctrld with a real Kafka broker and LMCache's own producer. Needs Java 17 or newer,
# Maven and what `make interop` installs; fetches the broker from Maven Central once.
set -eu
cd "$(dirname "$0")/.."

version=4.4.0
dir=$PWD/.interop/kafka-$version
lmcache=$(realpath -m "${KVCTRL_INTEROP_VENV:-.interop/venv}")
for tool in java mvn; do
	command -v $tool >/dev/null || {
		echo "error: $tool is not installed (Debian packages: default-jre-headless, maven)" >&2
		exit 1
	}
done
[ -x "$lmcache/bin/python" ] || {
	echo "error: LMCache is not installed in $lmcache; run make interop, or set KVCTRL_INTEROP_VENV" >&2
	exit 1
}
if [ ! -e "$dir/complete" ]; then
	echo "downloading Kafka $version to $dir (45 MB, first run only)"
	rm -rf "$dir"
	mkdir -p "$dir"
	cat >"$dir/pom.xml" <<-POM
		<project xmlns="http://maven.apache.org/POM/4.0.0">
		  <modelVersion>4.0.0</modelVersion><groupId>kvctrl</groupId><artifactId>broker</artifactId><version>1</version>
		  <dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$version</version></dependency></dependencies>
		</project>
	POM
	mvn -q -B -f "$dir/pom.xml" dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$dir/jars"
	# The client library is not a dependency of LMCache. It gets a place of its own beside it.
	"$lmcache/bin/python" -m pip install --quiet --disable-pip-version-check --no-input --no-deps --target "$dir/python" confluent-kafka
	touch "$dir/complete"
fi
KAFKA_JARS="$dir/jars" KAFKA_PYTHON="$lmcache/bin/python" PYTHONPATH="$dir/python" PYTHONDONTWRITEBYTECODE=1 \
	go test -count=1 -timeout 10m -v -run '^TestKafka_' ./tests/e2e
