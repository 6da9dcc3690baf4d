// Search ranking. Unlike by default, a heading ranks above an API name, so that "CA" finds Security before `cluster.ca`.
var Scorer = {
  title: 15,
  objNameMatch: 11,
  partialTitle: 7,
  objPartialMatch: 6,
  term: 5,
  partialTerm: 2,
  objPrio: {},
  objPrioDefault: 0,
};
