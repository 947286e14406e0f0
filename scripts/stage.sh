# stage NAME COMMAND...: runs the command and prints how long it took.
stage() {
    local name=$1 began=$SECONDS
    shift
    "$@"
    echo "stage $name: $((SECONDS - began)) s"
}
