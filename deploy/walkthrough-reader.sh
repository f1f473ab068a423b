# The reader of docs/walkthrough.md, on a machine of his own. walkthrough.sh has put the blocks of
# the page beside this file. They run in this shell, because later ones use what earlier ones set.
page=/root/page
cd /root/kvctrl || exit

# shown FILE: each of its lines was among what the commands have shown, whatever stands for "…".
# Any of the three replicas may be the leader, so their addresses are all the same here.
shown() {
	local want had i
	alike() { sed -E 's/\b10\.0\.0\.[123]\b/10.0.0.N/g; s/[[:space:]]+/ /g; s/^ | $//g' "$1"; }
	mapfile -t had < <(alike "$page/output")
	while read -r want; do
		for i in "${!had[@]}"; do
			# shellcheck disable=SC2053 # a pattern
			[[ ${had[i]} == $want ]] && unset "had[i]" && continue 2
		done
		return 1
	done < <(alike "$1" | sed 's/[][*?\\]/\\&/g; s/ \?… \?/*/g')
}

for block in "$page"/*.sh; do
	cat "${block%.sh}.heading"
	sed '1s/^/$ /; 1!s/^/> /' "$block"
	answer=${block%.sh}.text
	if [ -e "$answer" ]; then
		# A reader who does not see it yet looks again.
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
