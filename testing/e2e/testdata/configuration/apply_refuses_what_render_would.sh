mkdir -p repo/deep/2/3/4/5/6/7/8/9/10/11/12/13/14/15/16
echo 1 | tee repo/a repo/..notes repo/deep/2/3/4/5/6/7/8/9/10/11/12/13/14/15/{b,16/c}
fails 1 'two dots' muster apply repo app/ --exclude deep
fails 1 'more than 16 parts' muster apply repo app/ --exclude ..notes
keys
muster apply repo app/ --exclude ..notes --exclude c
muster render app/ conf
muster apply repo app/ --allow-any-name
fails 1 'two dots' muster render app/ conf
