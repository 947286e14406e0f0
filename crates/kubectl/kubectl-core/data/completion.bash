# bash completion for kubectl. For an alias k: complete -o default -F __start_kubectl k
__start_kubectl() {
    local line=${COMP_LINE:0:COMP_POINT} words answer candidate
    read -ra words <<< "$line"
    [[ $line == *' ' ]] && words+=('')
    # bash splits words at = and :, and replaces only the last part.
    local typed=${words[${#words[@]}-1]} kept=
    [[ $typed == -*=* ]] && typed=${typed#*=}
    [[ $typed == *:* && $COMP_WORDBREAKS == *:* ]] && kept=${typed%:*}:
    # $NAME, ${NAME}, quotes and ~ in the finished words are expanded. Other uses of $, and
    # subscripts, can run a command or assign a variable.
    local safe='^([^[$()`]|[$][A-Za-z_]|[$][{][A-Za-z_][A-Za-z0-9_]*[}])*$'
    local last=${words[${#words[@]}-1]}
    local finished=${line%"$last"}
    if [[ $finished =~ $safe ]] && (eval "words=($finished)") 2> /dev/null; then
        eval "words=($finished)"
        words+=("$last")
    fi
    answer=$(command kubectl __completeNoDesc "${words[@]:1}" 2> /dev/null) || return
    COMPREPLY=()
    while IFS= read -r candidate; do
        case $candidate in
            :[0-9] | :[0-9][0-9])
                ((${candidate#:} & 2)) && compopt -o nospace 2> /dev/null
                ((${candidate#:} & 4)) && compopt +o default 2> /dev/null
                ;;
            *) COMPREPLY+=("$(printf %q "${candidate#"$kept"}")") ;;
        esac
    done <<< "$answer"
    return 0
}
complete -o default -F __start_kubectl kubectl
