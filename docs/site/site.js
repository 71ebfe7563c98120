// mdBook ranks search results only by their words, so a short reference entry would beat the guide
// that explains it. This also weighs each result by its section, and by how much of the query is in
// its text and in the title of its page.
(() => {
  const weights = [
    [/#next(-steps)?$/, 0.05],
    [/^guides\//, 1],
    [/^(start|concepts)\//, 0.8],
    [/^/, 0.5],
  ];
  const search = elasticlunr.Index.prototype.search;
  elasticlunr.Index.prototype.search = function (query, options) {
    const stems = (text) => this.pipeline.run(elasticlunr.tokenizer(text));
    const wanted = stems(query);
    const share = (text) => {
      const words = stems(text);
      return wanted.filter((it) => words.some((word) => word.startsWith(it))).length / wanted.length;
    };
    const results = search.call(this, query, options);
    for (const result of results) {
      const { breadcrumbs, body } = this.documentStore.getDoc(result.ref);
      const [, weight] = weights.find(([section]) => section.test(window.search.doc_urls[result.ref]));
      const page = breadcrumbs.split(" » ").at(-2) ?? "";
      result.score *= weight * (0.1 + share(`${breadcrumbs} ${body}`) ** 2) * (1 + share(page));
    }
    return results.sort((a, b) => b.score - a.score);
  };
})();
