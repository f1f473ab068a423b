#!/bin/sh
# skip.sh TOOL TESTS: reports that some tests cannot run without a tool. That is an error with REQUIRE_TOOLS=1, as in CI.
if [ "${REQUIRE_TOOLS:-}" = 1 ]; then
	echo "error: cannot install $1, which $2 need" >&2
	exit 1
fi
echo "cannot install $1, so $2 will be skipped" >&2
