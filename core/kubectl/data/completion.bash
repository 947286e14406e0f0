# bash completion for kubectl. For an alias k: complete -o default -F __start_kubectl k
__start_kubectl() {
    local line=${COMP_LINE:0:COMP_POINT} words answer candidate
    read -ra words <<< "$line"
    [[ $line == *' ' ]] && words+=('')
    # bash splits words at = and :, and replaces only the last part.
    local typed=${words[${#words[@]}-1]} kept=
    [[ $typed == -*=* ]] && typed=${typed#*=}
    [[ $typed == *:* && $COMP_WORDBREAKS == *:* ]] && kept=${typed%:*}:
    answer=$(command kubectl __completeNoDesc "${words[@]:1}" 2> /dev/null) || return
    COMPREPLY=()
    while IFS= read -r candidate; do
        case $candidate in
            :0) ;;
            :*) compopt +o default 2> /dev/null ;;
            *) COMPREPLY+=("$(printf %q "${candidate#"$kept"}")") ;;
        esac
    done <<< "$answer"
}
complete -o default -F __start_kubectl kubectl
