# fish completion for kubectl.
function __kubectl_complete
    set -l words (commandline -opc)
    set -l typed (commandline -ct)
    set -e words[1]
    set -l answer (command kubectl __complete $words "$typed" 2> /dev/null)
    or return
    set -l flag (string match -r -- '^-[^=]*=' "$typed")
    set -l directive $answer[-1]
    set -e answer[-1]
    for candidate in $answer
        printf '%s%s\n' "$flag" $candidate
    end
    if test "$directive" = :0; or test "$directive" = :2 -a -z "$answer"
        __fish_complete_path "$typed"
    end
end
complete -c kubectl -e
complete -c kubectl -f -a '(__kubectl_complete)'
