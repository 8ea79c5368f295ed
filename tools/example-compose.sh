# Sourced by the tests of an example's Compose file, after they have set `top` and `example`. Defines `compose` and `metactl`,
# and removes the containers and the directory `work` on exit.

work=$(mktemp -d)
tool=(docker compose)
"${tool[@]}" version >/dev/null 2>&1 || tool=(docker-compose)
compose() { timeout 120 "${tool[@]}" -p "$example-test-$$" -f "$top/examples/$example/compose.yaml" "$@"; }
metactl() { compose exec -T metasrv metactl "$@"; }
trap '[ $? = 0 ] || compose logs --tail 20; compose kill; compose down --volumes; rm -rf "$work"' EXIT
