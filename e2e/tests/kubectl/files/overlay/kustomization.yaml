namePrefix: dev-
configMapGenerator: [{name: settings, literals: [mode=dev]}]
