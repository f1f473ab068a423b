# Runs the code blocks of docs/walkthrough.md, which walkthrough.sh has extracted into $page. They run
# in this shell, because later blocks use the variables of earlier ones.
page=/root/page
cd /root/kvctrl || exit

# shown FILE succeeds if the output has a match for each line of FILE, in which "…" matches anything.
# Any replica may be the leader, so the role of a healthy voter is ignored.
shown() {
	local want had i
	alike() { sed -E 's/^(n[0-9] +)(leader|follower)/\1voter/; s/[[:space:]]+/ /g; s/^ | $//g' "$1"; }
	mapfile -t had < <(alike "$page/output")
	while read -r want; do
		for i in "${!had[@]}"; do
			# shellcheck disable=SC2053 # a pattern
			[[ ${had[i]} == $want ]] && unset "had[i]" && continue 2
		done
		return 1
	done < <(alike "$1" | sed 's/[][()*?\\]/\\&/g; s/ \?… \?/*/g')
}

for block in "$page"/*.sh; do
	cat "${block%.sh}.heading"
	sed '1s/^/$ /; 1!s/^/> /' "$block"
	answer=${block%.sh}.text
	if [ -e "$answer" ]; then
		# The expected output may take a while to appear.
		for _ in {1..120}; do
			. "$block" >"$page/output" 2>&1 </dev/null
			shown "$answer" && break
			sleep 1
		done
		cut -c 1-160 "$page/output"
		shown "$answer" || { printf '\nBut the page shows:\n'; cat "$answer"; exit 1; }
	else
		trap 'cat "$page/output"; echo "This has failed."' EXIT
		set -e
		. "$block" >"$page/output" 2>&1 </dev/null
		set +e
		trap - EXIT
	fi
done
