// The rules for the web console's JavaScript. See lint.sh.
module.exports = [
  require("@eslint/js").configs.recommended,
  {
    rules: {
      // The type checker knows the browser's globals, and reports undefined names.
      "no-undef": "off",
      "eqeqeq": "error",
      "no-eval": "error",
      "no-new-func": "error",
      "no-shadow": "error",
      "no-var": "error",
      "prefer-const": "error",
      // Only `parse` may turn text into elements, and only the server's HTML.
      "no-restricted-syntax": [
        "error",
        "MemberExpression[property.name=/^(innerHTML|outerHTML|insertAdjacentHTML)$/][object.name!='template']",
      ],
    },
  },
];
