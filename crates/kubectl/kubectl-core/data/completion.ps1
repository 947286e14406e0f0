# PowerShell completion for kubectl; needs PowerShell 7.3.
Register-ArgumentCompleter -Native -CommandName kubectl -ScriptBlock {
    param($Typed, $Ast, $Cursor)
    $Words = @($Ast.CommandElements | Select-Object -Skip 1 |
        Where-Object { $_.Extent.EndOffset -lt $Cursor } | ForEach-Object { $_.Extent.Text })
    $Flag = if ($Typed -match '^(-[^=]*=)') { $Matches[1] } else { '' }
    kubectl __complete @Words "$Typed" 2> $null | Select-Object -SkipLast 1 | ForEach-Object {
        $Word, $Help = $_.Split("`t", 2)
        [System.Management.Automation.CompletionResult]::new(
            "$Flag$Word", $Word, 'ParameterValue', $(if ($Help) { $Help } else { $Word }))
    }
}
