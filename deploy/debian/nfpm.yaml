# The Debian package. scripts/release.sh fills in the variables.
name: kvctrld
arch: ${ARCH}
version: ${VERSION}
section: net
priority: optional
maintainer: kvctrl authors <kvctrl@users.noreply.github.com>
homepage: https://github.com/kvctrl/kvctrl
license: Apache-2.0
description: |
  highly available controller for the KV caches of vLLM and LMCache
  Tracks which vLLM engine has cached which prompt, so that a router can send
  each request to its cache, and moves, pins, compresses or clears cached
  prompts. Replaces lmcache_controller with a Raft cluster, and can also replace
  the coordinator of LMCache's MP servers.
depends:
  - adduser
  - libc6 (>= ${LIBC})
  - libzmq5
contents:
  - {src: "${FILES}/kvctrld", dst: /usr/bin/kvctrld, expand: true}
  - {src: "${FILES}/man/*.1.gz", dst: /usr/share/man/man1/, expand: true}
  - {src: "${FILES}/completion/kvctrld.bash", dst: /usr/share/bash-completion/completions/kvctrld, expand: true}
  - {src: "${FILES}/completion/kvctrld.zsh", dst: /usr/share/zsh/vendor-completions/_kvctrld, expand: true}
  - {src: "${FILES}/completion/kvctrld.fish", dst: /usr/share/fish/vendor_completions.d/kvctrld.fish, expand: true}
  - {src: deploy/kvctrld.service, dst: /lib/systemd/system/kvctrld.service}
  - {src: deploy/kvctrld-agent.service, dst: /lib/systemd/system/kvctrld-agent.service}
  # Not a conffile: operators may write the file before installing the package, and dpkg would
  # then prompt about the differences.
  - {src: deploy/debian/kvctrld.default, dst: /usr/share/kvctrld/kvctrld.default}
  - {src: "${FILES}/deploy", dst: /usr/share/kvctrld/deploy, type: tree, expand: true}
  # The manual's relative links need the layout of the repository.
  - {src: "${FILES}/docs", dst: /usr/share/doc/kvctrld/docs, type: tree, expand: true}
  - {src: /usr/share/kvctrld/deploy, dst: /usr/share/doc/kvctrld/deploy, type: symlink}
  - {src: "${FILES}/README.md", dst: /usr/share/doc/kvctrld/README.md, expand: true}
  - {src: "${FILES}/CHANGELOG.md", dst: /usr/share/doc/kvctrld/CHANGELOG.md, expand: true}
  - {src: "${FILES}/SECURITY.md", dst: /usr/share/doc/kvctrld/SECURITY.md, expand: true}
  - {src: "${FILES}/LICENSE", dst: /usr/share/doc/kvctrld/LICENSE, expand: true}
  - {src: "${FILES}/licenses", dst: /usr/share/doc/kvctrld/licenses, type: tree, expand: true}
  - {src: deploy/debian/copyright, dst: /usr/share/doc/kvctrld/copyright}
scripts:
  postinstall: deploy/debian/postinst
  preremove: deploy/debian/prerm
  postremove: deploy/debian/postrm
