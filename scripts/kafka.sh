#!/bin/sh
# Tests kvctrld with a real Kafka broker and LMCache's own producer. The first run installs Java, Maven and LMCache
# if they are missing, and fetches the broker from Maven Central.
set -eu
cd "$(dirname "$0")/.."

version=4.4.0
dir=$PWD/.interop/kafka-$version
lmcache=$(realpath -m "${KVCTRL_INTEROP_VENV:-.interop/venv}")
command -v java >/dev/null && command -v mvn >/dev/null ||
	scripts/apt-install.sh "the Kafka test" default-jre-headless maven
(cd interop && python3 -c 'import sys, release; release.prepare(release.BASE, sys.argv[1])' "$lmcache")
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
